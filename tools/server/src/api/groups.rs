//! JoinGroup, SyncGroup, Heartbeat, LeaveGroup, ListGroups, DescribeGroups and DeleteGroups.

use std::collections::HashSet;

use futures_util::future::join_all;
use kafka_protocol::ResponseError::{
    self, CoordinatorLoadInProgress, GroupIdNotFound, NotCoordinator, RebalanceInProgress, UnknownMemberId,
};
use kafka_protocol::messages::delete_groups_response::DeletableGroupResult;
use kafka_protocol::messages::describe_groups_response::DescribedGroup;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::leave_group_response::MemberResponse;
use kafka_protocol::messages::list_groups_response::ListedGroup;
use kafka_protocol::messages::{
    DeleteGroupsRequest, DeleteGroupsResponse, DescribeGroupsRequest, DescribeGroupsResponse, GroupId,
    HeartbeatRequest, HeartbeatResponse, JoinGroupRequest, JoinGroupResponse, LeaveGroupRequest,
    LeaveGroupResponse, ListGroupsRequest, ListGroupsResponse, SyncGroupRequest, SyncGroupResponse,
};
use kafka_protocol::protocol::StrBytes;

use super::context::{Context, text};
use crate::groups::{Client, Group, Identity, Waiting};

const GROUP_TYPE: &str = "classic";
/// A failed JoinGroup repeats at most this much of the request's member id.
const ECHOED_ID_BYTES_MAX: usize = 2048;

/// Starts a JoinGroup, and returns a future that waits for the other members. The future does not refer to the request,
/// so the caller can release the request's memory first.
pub(super) async fn join<'a>(
    context: &'a Context,
    request: JoinGroupRequest,
    version: i16,
    client: Client,
) -> impl Future<Output = JoinGroupResponse> + use<'a> {
    let waiting = context.groups.join(&request, version, &client).await;
    let echoed_bytes = request.member_id.len().min(ECHOED_ID_BYTES_MAX);
    let member_id = text(request.member_id.as_bytes().get(..echoed_bytes).unwrap_or_default());
    async move {
        let failed = |error: ResponseError| {
            JoinGroupResponse::default().with_error_code(error.code()).with_member_id(member_id)
        };
        response(context, waiting).await.unwrap_or_else(failed)
    }
}

/// Starts a SyncGroup, and returns a future that waits for the assignment. Like that of [`join`], the future does not
/// refer to the request.
pub(super) async fn sync(
    context: &Context,
    request: SyncGroupRequest,
    version: i16,
) -> impl Future<Output = SyncGroupResponse> + use<'_> {
    // From version 5 on, a member must name its protocol (KIP-559).
    let names_protocol = request.protocol_type.is_some() && request.protocol_name.is_some();
    let waiting = if version < 5 || names_protocol {
        context.groups.sync(&request).await
    } else {
        Err(ResponseError::InconsistentGroupProtocol)
    };
    // Clients do not expect COORDINATOR_LOAD_IN_PROGRESS from SyncGroup. A load means that the rebalance was lost with
    // the previous coordinator, so the clients must rejoin.
    let waiting =
        waiting.map_err(|error| if error == CoordinatorLoadInProgress { RebalanceInProgress } else { error });
    async move {
        let failed = |error: ResponseError| SyncGroupResponse::default().with_error_code(error.code());
        response(context, waiting).await.unwrap_or_else(failed)
    }
}

async fn response<T>(
    context: &Context,
    waiting: Result<Waiting<T>, ResponseError>,
) -> Result<T, ResponseError> {
    tokio::select! {
        response = waiting?.response() => response,
        () = context.stopped() => Err(NotCoordinator),
    }
}

pub(super) async fn heartbeat(context: &Context, request: HeartbeatRequest) -> HeartbeatResponse {
    let identity = Identity::new(&request.member_id, &request.group_instance_id);
    let result = context
        .groups
        .member_request(&request.group_id, |group| group.heartbeat(identity, request.generation_id));
    let result = match result.await {
        // As in Kafka, the member keeps its partitions during a load. Its session starts again after the load. If
        // the member is stale, its commits are still refused.
        Err(CoordinatorLoadInProgress) => Ok(()),
        result => result,
    };
    HeartbeatResponse::default().with_error_code(code(result))
}

pub(super) async fn leave(context: &Context, request: LeaveGroupRequest, version: i16) -> LeaveGroupResponse {
    let members = match version {
        ..3 => vec![MemberIdentity::default().with_member_id(request.member_id)],
        _ => request.members,
    };
    let leave = |group: &mut Group| {
        let identities =
            members.iter().map(|member| Identity::new(&member.member_id, &member.group_instance_id));
        Ok(Vec::from_iter(identities.map(|identity| code(group.leave(identity)))))
    };
    let codes = match context.groups.member_request(&request.group_id, leave).await {
        Ok(codes) => codes,
        Err(UnknownMemberId) => vec![UnknownMemberId.code(); members.len()],
        Err(error) => return LeaveGroupResponse::default().with_error_code(error.code()),
    };
    if version < 3 {
        return LeaveGroupResponse::default().with_error_code(codes[0]);
    }
    let results = members.into_iter().zip(codes).map(|(member, code)| {
        MemberResponse::default()
            .with_member_id(member.member_id)
            .with_group_instance_id(member.group_instance_id)
            .with_error_code(code)
    });
    LeaveGroupResponse::default().with_members(results.collect())
}

pub(super) async fn list(context: &Context, request: ListGroupsRequest) -> ListGroupsResponse {
    // Turns a filter of the request into a test that ignores case. An empty filter matches everything.
    let filter = |names: &[StrBytes]| {
        let names: HashSet<_> = names.iter().map(|name| name.trim().to_lowercase()).collect();
        move |name: &str| names.is_empty() || names.contains(&name.to_lowercase())
    };
    let has_state = filter(&request.states_filter);
    let has_type = filter(&request.types_filter);
    let entry = |id: &str, group: &Group| {
        let state = format!("{:?}", group.state);
        (has_state(&state) && has_type(GROUP_TYPE)).then(|| {
            ListedGroup::default()
                .with_group_id(text(id).into())
                .with_protocol_type(text(&group.protocol_type))
                .with_group_state(state.into())
                .with_group_type(GROUP_TYPE.into())
        })
    };
    match context.groups.list(entry).await {
        Ok(groups) => ListGroupsResponse::default().with_groups(groups),
        Err(error) => ListGroupsResponse::default().with_error_code(error.code()),
    }
}

pub(super) async fn describe(
    context: &Context,
    request: DescribeGroupsRequest,
    version: i16,
) -> DescribeGroupsResponse {
    let groups = each_group(request.groups, |id| async move {
        let dead = DescribedGroup::default().with_group_state("Dead".into());
        let described = match context.groups.with_group(&id, |group| group.describe()).await {
            Ok(Some(described)) => described,
            Ok(None) if version < 6 => dead,
            Ok(None) => dead
                .with_error_code(GroupIdNotFound.code())
                .with_error_message(Some("the group does not exist".into())),
            Err(error) => DescribedGroup::default().with_error_code(error.code()),
        };
        described.with_group_id(id)
    });
    DescribeGroupsResponse::default().with_groups(groups.await)
}

pub(super) async fn delete(context: &Context, request: DeleteGroupsRequest) -> DeleteGroupsResponse {
    let results = each_group(request.groups_names, |id| async move {
        let deleted = context.groups.delete(&id).await;
        DeletableGroupResult::default().with_group_id(id).with_error_code(code(deleted))
    });
    DeleteGroupsResponse::default().with_results(results.await)
}

/// Runs `handle` for each group, and only once for a repeated group. The groups are handled concurrently, so that they
/// share one wait for the coordinator's load and one disk sync.
async fn each_group<F: Future>(mut ids: Vec<GroupId>, handle: impl Fn(GroupId) -> F) -> Vec<F::Output> {
    let mut seen = HashSet::new();
    ids.retain(|id| seen.insert(id.clone()));
    join_all(ids.into_iter().map(handle)).await
}

/// Returns Kafka's error code for a result, which is 0 for success.
pub(super) fn code<T>(result: Result<T, ResponseError>) -> i16 {
    result.err().map_or(0, |error| error.code())
}
