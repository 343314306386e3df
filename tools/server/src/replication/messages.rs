//! The messages of the peer protocol whose encoding is not that of openraft's own types.

use std::io;

use openraft::raft::{self, AppendEntriesRequest, AppendError, AppendResult};
use serde::{Deserialize, Serialize};

use super::types::{LogId, Types, Vote};

/// The answer to an append or a heartbeat. It omits the log ids that the leader knows from its request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum AppendResponse {
    Success,
    /// Only the entries up to this one were accepted.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the entry before those of the request.
    Conflict,
    HigherVote(Vote),
}

/// The log ids of an append, to which its [`AppendResponse`] refers.
#[derive(Clone, Copy)]
pub(super) struct AppendRange {
    previous: Option<LogId>,
    last: Option<LogId>,
}

impl AppendRange {
    pub(super) fn of(request: &AppendEntriesRequest<Types>) -> Self {
        let previous = request.prev_log_id;
        Self { previous, last: request.entries.last().map(|entry| entry.log_id).or(previous) }
    }
}

impl AppendResponse {
    pub(super) fn from_raft(result: AppendResult<Types>, range: AppendRange) -> Self {
        match result {
            Ok(accepted) if accepted == range.last => Self::Success,
            Ok(accepted) => Self::PartialSuccess(accepted),
            // Without the hint, the leader finds the last common entry by binary search.
            Err(AppendError::Conflict { log_id: _, hint: _ }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Fails if this cannot be an answer to the request.
    pub(super) fn into_raft(self, range: AppendRange) -> io::Result<AppendResult<Types>> {
        match (self, range.previous) {
            (Self::Success, _) => Ok(Ok(range.last)),
            (Self::PartialSuccess(accepted), previous) if (previous..=range.last).contains(&accepted) => {
                Ok(Ok(accepted))
            }
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (response, _) => Err(io::Error::other(format!("{response:?} does not match the append"))),
        }
    }
}

/// A request for a vote or a pre-vote.
#[derive(Serialize, Deserialize)]
pub(super) struct VoteRequest {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Whether the leader of the previous term has handed over to the candidate.
    is_transfer: bool,
}

impl VoteRequest {
    pub(super) fn from_raft(request: raft::VoteRequest<Types>) -> Self {
        let raft::VoteRequest { vote, last_log_id, leadership_transfer_from } = request;
        let is_transfer = leadership_transfer_from.is_some_and(|leader| is_previous_leader(leader, vote));
        Self { vote, last_log_id, is_transfer }
    }

    /// Restores the name of the leader that has handed over, which the message omits. `own` is the voter's vote.
    ///
    /// A transfer may override only the lease of the leader that started it, so that a delayed transfer cannot end a
    /// later leader's lease. A term has only one leader. So if `own` names the leader of the previous term, that leader
    /// started the transfer. Raft then checks that `own` is still its vote.
    pub(super) fn into_raft(self, own: Vote) -> raft::VoteRequest<Types> {
        let Self { vote, last_log_id, is_transfer } = self;
        let leadership_transfer_from = (is_transfer && is_previous_leader(own, vote)).then_some(own);
        raft::VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

/// Whether `leader` has won the term just before that of `candidate`. openraft calls a won vote "committed".
fn is_previous_leader(leader: Vote, candidate: Vote) -> bool {
    leader.committed && leader.leader_id.term.checked_add(1) == Some(candidate.leader_id.term)
}

#[cfg(test)]
mod tests {
    use openraft::testing::log_id;

    use super::*;

    #[test]
    fn a_transfer_overrides_only_the_lease_of_the_previous_terms_leader() {
        let leader = Vote::new_committed(4, 0);
        let ordinary = raft::VoteRequest::new(Vote::new(5, 1), None);
        let transfer = raft::VoteRequest { leadership_transfer_from: Some(leader), ..ordinary.clone() };
        let received =
            |request: &raft::VoteRequest<Types>, own| VoteRequest::from_raft(request.clone()).into_raft(own);
        assert_eq!(received(&transfer, leader), transfer);
        assert_eq!(received(&ordinary, leader), ordinary);
        for own in [Vote::new_committed(3, 0), Vote::new_committed(5, 2), Vote::new(4, 2)] {
            assert_eq!(received(&transfer, own), ordinary, "{own}");
        }
    }

    #[test]
    fn append_results_survive_their_version_2_encoding() {
        let id = |index| log_id::<Types>(2, 0, index);
        let range = AppendRange { previous: Some(id(5)), last: Some(id(7)) };
        let cases: [(AppendResult<Types>, &[u8]); 3] = [
            (Ok(Some(id(7))), &[0]),
            (Ok(Some(id(6))), &[1, 1, 2, 6]),
            (Err(AppendError::Conflict { log_id: id(5), hint: None }), &[2]),
        ];
        for (result, bytes) in cases {
            assert_eq!(postcard::to_vec(&AppendResponse::from_raft(result.clone(), range)).unwrap(), bytes);
            assert_eq!(
                postcard::from_bytes::<AppendResponse>(bytes).unwrap().into_raft(range).unwrap(),
                result
            );
        }
    }

    #[test]
    fn a_response_that_does_not_match_its_append_is_an_error() {
        let id = |index| Some(log_id::<Types>(2, 0, index));
        let range = AppendRange { previous: None, last: id(7) };
        assert!(AppendResponse::PartialSuccess(id(8)).into_raft(range).is_err());
        assert!(AppendResponse::Conflict.into_raft(range).is_err());
    }
}
