//! Runs every live command beside Kafka's clients, and compares the results.

use std::collections::BTreeMap;
use std::time::Instant;
use std::{fs, thread};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use redrive_kafka::{Kafka, output};
use serde_json::Value;

use crate::cluster::issuer::Issuer;
use crate::cluster::session::Session;
use crate::common::Run;

/// What `OracleClient.java` attempts: a transaction, an offset commit, and reading three topics to their ends.
pub(super) const ATTEMPTS: [&str; 5] = ["transaction", "commit", "topic", "transaction-log", "offsets-log"];
/// The clients' transactional id and group.
pub(super) const ID: &str = "oracle";

pub(super) struct Oracle {
    pub(super) kafka: Kafka,
    pub(super) session: Session,
    pub(super) issuer: Issuer,
    /// The number of comparisons, which is also the offset that the clients commit.
    round: u64,
    /// The last round in which both the transaction and the commit succeeded.
    written: Option<u64>,
}

impl Oracle {
    /// Compiles the client and the brokers' plugins.
    pub(super) fn new(kafka: Kafka) -> Self {
        let session = Session::without_cluster();
        session.configure(&[]);
        let classes = session.path("classes");
        kafka
            .compile_strictly(
                &["OracleClient.java", "MemoryRemoteStorage.java", "AnyTokenValidator.java"],
                &classes,
            )
            .unwrap();
        Self {
            kafka: kafka.with_plugins(&classes),
            session,
            issuer: Issuer::start("http"),
            round: 0,
            written: None,
        }
    }

    /// Runs an action of `OracleClient.java`, with the same address and properties as the commands.
    pub(super) fn client(&self, action: &str) -> String {
        let mut java = self.kafka.java(&[&self.session.path("classes")]);
        java.arg(format!("-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls={}", self.issuer.url));
        java.args(["OracleClient", &self.session.bootstrap]).arg(self.session.path("client.properties"));
        output(java.args(action.split(' '))).unwrap()
    }

    /// Compares, and returns the number of keys in `topic`. The clients must fail in exactly the `failing` attempts, which
    /// shows that the cluster is in the intended state. The mirror in `copy` is resumed if there is one, and then deleted.
    pub(super) fn compare(&mut self, topic: &str, failing: &[&str]) -> usize {
        self.compare_during(topic, failing, || {})
    }

    /// Like [`Self::compare`], and calls `change` once the clients and commands have been started.
    pub(super) fn compare_during(&mut self, topic: &str, failing: &[&str], change: impl FnOnce()) -> usize {
        let started = Instant::now();
        self.round += 1;
        // A failure takes the whole timeout.
        let seconds = if failing.is_empty() { 50 } else { 12 };
        let run = |line: &str| self.session.run(&format!("{line} @ --timeout {seconds}s"));
        let lines = [
            "probe --wait-for serving --stable-for 500ms".to_owned(),
            format!("probe --wait-for serving --stable-for 500ms --group {ID} --transactional-id {ID}"),
            format!("mirror --topic {topic} --out copy --format json"),
            "list".to_owned(),
            format!("describe {ID}"),
            format!("offsets --group {ID} --format csv"),
            "profile --coordinator both --runs 0".to_owned(),
            format!("find-hanging --topic {topic}"),
        ];

        // The clients and all commands run at the same time, so that they see the same state.
        let (clients, runs) = thread::scope(|scope| {
            let clients = scope.spawn(|| self.client(&format!("check {topic} {seconds} {}", self.round)));
            let runs = lines.each_ref().map(|line| scope.spawn(|| run(line)));
            change();
            (clients.join().unwrap(), runs.map(|run| run.join().unwrap()))
        });

        let works = |attempt: &str| clients.lines().any(|line| line == format!("succeeded {attempt}"));
        let failed: Vec<_> = ATTEMPTS.into_iter().filter(|attempt| !works(attempt)).collect();
        let report: Vec<_> = clients.lines().filter(|line| !line.starts_with("key ")).collect();
        assert_eq!(failed, failing, "the cluster is in another state: {report:#?}");

        let [gate, named_gate, mirror, list, describe, offsets, profile, hanging] = &runs;
        let writes = works("transaction") && works("commit");
        let reads_logs = works("transaction-log") && works("offsets-log");
        // If the ACLs hide one coordinator, the verdict is about the other alone.
        let is_partial =
            gate.stderr.contains("left out the transaction coordinator: __transaction_state: error 29");
        assert!(!is_partial || gate.stderr.contains("the other coordinator was not checked"), "{gate:?}");

        agree("the gate", gate, &[0], if is_partial { works("commit") } else { writes });
        agree("the gate on named ids", named_gate, &[0], writes);
        agree("mirror", mirror, &[0], works("topic"));
        agree("list", list, &[0], works("transaction-log"));
        // Until the clients' first write, it is right not to find their id.
        let lookup: &[i32] = if self.written.is_some() { &[0] } else { &[0, 1] };
        agree("describe", describe, lookup, works("transaction-log"));
        agree("offsets", offsets, lookup, works("offsets-log"));
        agree("profile", profile, &[0, 1], reads_logs);
        // It reads no records, so it may succeed where the consumer of the topic fails.
        if works("topic") == works("transaction-log") {
            agree("find-hanging", hanging, &[0], works("topic"));
        }

        // The commands ran beside this round's commit, so they may show it or an earlier one.
        if let Some(round) = self.written.filter(|_| reads_logs) {
            assert!(list.text().contains(ID), "{}", list.text());
            let committed = offsets.text().trim().strip_prefix("scratch,0,").unwrap().parse().unwrap();
            assert!((round..=self.round).contains(&committed), "{}", offsets.text());
        }

        self.compare_metrics(writes && reads_logs);
        let keys = self.compare_copy(topic, works("topic").then_some(&clients));
        if writes {
            self.written = Some(self.round);
        }

        let codes = runs.map(|run| run.code.unwrap());
        eprintln!(
            "  clients fail in {failed:?}; exit codes {codes:?}; {keys} keys; {:.0?}",
            started.elapsed()
        );
        keys
    }

    fn compare_metrics(&self, should_be_green: bool) {
        let run =
            self.session.run("probe @ --coordinator both --duration 500ms --timeout 2s --format openmetrics");
        let mut available =
            run.text().lines().filter(|line| line.starts_with("redrive_probe_available{")).peekable();
        let is_green = available.peek().is_some() && available.all(|line| line.ends_with(" 1"));
        assert_eq!(is_green, should_be_green, "{}{}", run.text(), run.stderr);
    }

    /// `consumed` is the clients' output, if they have read the whole topic.
    fn compare_copy(&self, topic: &str, consumed: Option<&str>) -> usize {
        let read = self.session.run(&format!("read copy --topic {topic} --latest --format ndjson"));
        agree("reading the mirror", &read, &[0], consumed.is_some());
        let text =
            |field: &Value| String::from_utf8(STANDARD.decode(field.as_str().unwrap()).unwrap()).unwrap();
        let ours: BTreeMap<_, _> =
            read.lines().iter().map(|row| (text(&row["key"]), text(&row["value"]))).collect();
        let theirs = consumed
            .unwrap_or_default()
            .lines()
            .filter_map(|line| line.strip_prefix("key ")?.split_once('='));
        let theirs: BTreeMap<_, _> = theirs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        assert!(ours == theirs, "the mirror has {} keys, and the consumer {}", ours.len(), theirs.len());
        if self.session.path("copy").exists() {
            fs::remove_dir_all(self.session.path("copy")).unwrap();
        }
        ours.len()
    }
}

/// Asserts that a command has one of the exit codes of an answer exactly if the clients succeed.
fn agree(command: &str, run: &Run, answers: &[i32], clients_succeed: bool) {
    assert!(matches!(run.code, Some(0 | 1 | 3)), "{command} exits with {:?}: {}", run.code, run.stderr);
    let has_answered = run.code.is_some_and(|code| answers.contains(&code));
    let fault = if clients_succeed {
        "gives up where the clients succeed"
    } else {
        "succeeds where the clients fail"
    };
    assert!(has_answered == clients_succeed, "{command} {fault}: {}", run.stderr);
}
