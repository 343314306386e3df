//! The examples and general sections of the help.

/// The exit statuses of every command that does not define its own.
pub(super) const EXIT_STATUS: &str = "\
Exit status:
  0    a whole answer, and no problem found (a torn tail is tolerated, since a broker truncates it)
  1    problem found: corruption, lost records, a hanging transaction, an unknown id
  2    invalid usage
  3    no whole answer: unreadable or incomplete input, too little --memory, a limit, unwritable output
  130  interrupted";

pub(super) const CLUSTER_EXIT_STATUS: &str = "\
Exit status:
  0    finished, or stopped by a signal with a complete result
  1    probe only: a window was or may have been longer than --max-window, or --wait-for timed out
  2    invalid usage or client properties
  3    the cluster could not be read, or the output could not be written
  130  interrupted before there was a complete result";

/// Example command lines, without the program name. The first for each command is its most common use.
const EXAMPLES: &str = "\
replay /var/lib/kafka/data
replay broker-1 broker-2 broker-3 --markers --format json
list /var/lib/kafka/data --state Ongoing --older-than 15m
list /var/lib/kafka/data --topic-partition orders-0 --format ndjson
list --bootstrap-server kafka-1:9092 --state Ongoing
describe /var/lib/kafka/data billing-118
describe broker-1,broker-2,broker-3 billing-118 --history
describe --bootstrap-server kafka-1:9092 billing-118
offsets /var/lib/kafka/data --group billing --topic orders
offsets /var/lib/kafka/data --group billing --history
offsets --bootstrap-server kafka-1:9092 --group billing --as-of 10m --format csv > old.csv
checkpoint /var/lib/kafka/data --out checkpoints
read /var/lib/kafka/data orders-0 --isolation read-committed
read /var/lib/kafka/data/orders-0 --from 1074 --max-records 10 --show-control
read /var/lib/kafka/data _schemas-0 --latest --format ndjson
read /var/lib/kafka/data --topic accounts --latest --key alice
read /var/lib/kafka/data --topic accounts --latest --summary
describe-producers /var/lib/kafka/data orders-0 --open
describe-producers /var/lib/kafka/data --topic orders --partition 0
find-hanging broker-1 broker-2 broker-3
find-hanging /var/lib/kafka/data --topic orders --max-transaction-timeout 1h
find-hanging --bootstrap-server kafka-1:9093 --command-config client.properties
abort /var/lib/kafka/data orders-0 --start-offset 1074 --dry-run
abort broker-1 orders-0 --producer-id 12 --coordinator broker-2 --in-place
dump orders-0/00000000000000000000.log --print-data-log
dump --files 00000000000000000000.log --transaction-log-decoder --format kafka
generate update-heavy --ids 1,000,000 --out sample
generate streams --coordinator group --ids 100,000 --out sample
generate flink --bytes 4G --seed 7 --now 2026-12-01 --out sample
profile /var/lib/kafka/data --broker-log server.log --out report
profile --bootstrap-server localhost:9092 --broker-heap 6G --max-window 30s
profile --bootstrap-server localhost:9092 --coordinator both --max-window 30s
verify /etc/kafka/server.properties
verify /var/lib/kafka/data --topic orders --partition 0-2,7
recover /var/lib/kafka/data --dry-run
recover /var/lib/kafka/data --in-place
compact /var/lib/kafka/data --dry-run
compact /var/lib/kafka/data --topic __consumer_offsets --out compacted
mirror --bootstrap-server kafka-1:9092 --out cluster
mirror --bootstrap-server kafka-1:9093 --command-config client.properties --out cluster -f
mirror --bootstrap-server kafka-1:9092 --coordinator both --out cluster
mirror --bootstrap-server kafka-1:9092 --topic _schemas,connect-configs --out state
probe --bootstrap-server kafka-1:9092 --out restart
probe --bootstrap-server kafka-1:9092,kafka-2:9092 --coordinator both --wait-for balanced
probe --bootstrap-server kafka-1:9092 --group billing --duration 10m --max-window 30s
completions bash > ~/.local/share/bash-completion/completions/redrive
man list | man -l -
man --out ~/.local/share/man/man1";

/// Adds examples to both forms of a command's help, and moves its exit statuses to the long form.
pub(super) fn with_examples(command: clap::Command) -> clap::Command {
    let examples_of = |name| EXAMPLES.lines().filter(move |line| line.split(' ').next() == Some(name));
    let lines: Vec<_> = match command.get_name() {
        "redrive" => ["replay", "list", "find-hanging", "verify"]
            .into_iter()
            .filter_map(|name| examples_of(name).next())
            .collect(),
        name => examples_of(name).collect(),
    };
    let examples = format!("Examples:\n  redrive {}", lines.join("\n  redrive "));
    // Unlike `Display`, `ansi` does not search the text for escape codes, which would slow every start.
    let statuses = command.get_after_help().map(|text| format!("\n\n{}", text.ansi())).unwrap_or_default();
    command.after_long_help(format!("{examples}{statuses}")).after_help(examples)
}

#[cfg(test)]
mod tests {
    use super::EXAMPLES;
    use crate::cli::{definition, lists};

    #[test]
    fn examples_are_valid_command_lines() {
        definition().debug_assert();
        for example in EXAMPLES.lines() {
            let words = example.split(' ').take_while(|word| !["|", ">"].contains(word));
            let args = lists::expand_lists(["redrive"].into_iter().chain(words).map(Into::into));
            definition().try_get_matches_from(args).unwrap_or_else(|error| panic!("{example}: {error}"));
        }
    }
}
