//! The retry policy, and the reuse of connections.

use std::thread;

use kafka_protocol::messages::ApiKey;

use super::issuer::{Issuer, response, token_response};
use super::mock::Mock;
use super::protocol::{NO_ERROR, UNKNOWN_SERVER_ERROR};

/// The live commands, with their exit status. The mock has no data partition for `find-hanging`, which says so once it has connected.
const COMMANDS: [(&str, i32); 7] = [
    ("list @", 0),
    ("describe @ id-0-0", 0),
    ("offsets @", 0),
    ("profile @ --runs 0", 0),
    ("mirror @ --out copy", 0),
    ("probe @ --duration 0s", 0),
    ("find-hanging @", 3),
];

#[test]
fn every_command_waits_for_a_broker_that_is_not_up_yet() {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().down = Some(0);
    let mut running = COMMANDS.map(|(line, code)| (session.spawn(line), code));
    running.iter_mut().for_each(|(command, _)| command.wait_for("still retrying"));
    session.says("list @ --timeout 50ms", 3, "gave up after 50 ms (--timeout)");
    mock.state().down = None;
    for (command, code) in running {
        let stderr = command.finish().expect(code).stderr;
        assert!(code == 0 || stderr.contains("no such data partition"), "{stderr}");
    }
}

#[test]
fn every_command_survives_a_failure_of_the_token_endpoint() {
    let check = |line, code| {
        let (mock, session) = Mock::with_both_coordinators();
        let issuer = Issuer::start("http");
        issuer.respond_with(
            |number| if number == 1 { response(503, "") } else { token_response("token", 3600) },
        );
        session.configure(&[
            "security.protocol=SASL_PLAINTEXT",
            "sasl.mechanism=OAUTHBEARER",
            "sasl.jaas.config=M required clientId='ops' clientSecret='hunter2';",
            &format!("sasl.oauthbearer.token.endpoint.url={}", issuer.url),
        ]);
        session.run(line).expect(code);
        assert!(mock.requests(0, ApiKey::Metadata) > 0, "{line}");
        assert_eq!(issuer.requests().len(), 2, "{line}");
    };
    thread::scope(|scope| {
        for (line, code) in COMMANDS {
            scope.spawn(move || check(line, code));
        }
    });
}

#[test]
fn an_unknown_server_error_is_retried() {
    let (mock, session) = Mock::start();
    mock.state().transaction_log[0].error = UNKNOWN_SERVER_ERROR;
    session.run("probe @ --duration 0s").expect(0).prints("COORDINATOR_NOT_AVAILABLE");
    let list = session.spawn("list @");
    mock.wait_for_requests(0, ApiKey::ListOffsets);
    mock.state().transaction_log[0].error = NO_ERROR;
    assert!(list.finish().expect(0).text().ends_with("40 of 40 ids\n"));
}

#[test]
fn an_absent_topic_is_awaited_only_with_a_timeout() {
    let (mock, session) = Mock::start();
    let partitions = std::mem::take(&mut mock.state().transaction_log);
    assert!(!session.run("list @").expect(3).stderr.contains("retrying"));
    let mut list = session.spawn("list @ --timeout 1m");
    list.wait_for("still retrying");
    mock.state().transaction_log = partitions;
    list.finish().expect(0);
}

#[test]
fn a_profile_connects_to_each_broker_once() {
    let (mock, session) = Mock::with_both_coordinators();
    mock.state().delete_retention_ms = Some("86400000");
    session.run("profile @ --runs 0").expect(0);
    assert_eq!([0, 1].map(|broker| mock.requests(broker, ApiKey::ApiVersions)), [1, 1]);
}

#[test]
fn fetches_shrink_to_fit_a_quota_and_time_out_if_none_does() {
    let (mock, session) = Mock::start();
    mock.state().quota_bytes = Some(0);
    session.says("mirror @ --out copy --timeout 100ms", 3, "raise the client's consumer_byte_rate");
    mock.state().quota_bytes = Some(500_000);
    assert!(session.run("list @").expect(0).text().ends_with("40 of 40 ids\n"));
}

#[test]
fn a_service_with_older_apis_is_refused_at_once_and_by_name() {
    let (mock, session) = Mock::start();
    mock.state().newest_version = Some((ApiKey::Metadata, 5));
    for line in COMMANDS.map(|(line, _)| line).into_iter().chain(["probe @ --group a"]) {
        let stderr = session.run(line).expect(3).stderr;
        assert!(stderr.contains("Azure Event Hubs") && !stderr.contains("retrying"), "{stderr}");
    }
}
