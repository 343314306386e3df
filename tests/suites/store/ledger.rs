//! A ledger that 16 tokio tasks update without a lock, in a process that is killed again and again.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use redrive::{Producer, Result, Store, Table, Topic, TopicConfig, Transaction};
use redrive_tests::logs::Rng;
use redrive_tests::scale::scaled;

use super::support::{Outcome, eager, text};

/// The environment variable that makes a test the child process, and carries its arguments.
const CHILD: &str = "REDRIVE_LEDGER";
const TASKS: u64 = 16;
const ACCOUNTS: usize = 6;
const OPENING: i64 = 100;

#[derive(Clone)]
struct Ledger {
    store: Store,
    accounts: Topic,
    balances: Table,
    /// One record for each transfer: its name, and `from to amount`.
    transfers: Topic,
}

impl Ledger {
    fn open(directory: &str) -> Result<Self> {
        let store = eager().open(directory)?;
        let accounts =
            store.topic("accounts", TopicConfig::partitions(3).compacted().set("segment.bytes", 20_000))?;
        let transfers = store.topic("transfers", TopicConfig::partitions(1))?;
        Ok(Self { balances: accounts.table()?, store, accounts, transfers })
    }

    fn add(&self, txn: &mut Transaction, account: usize, amount: i64) -> Result<i64> {
        let key = account.to_string();
        let balance = parse_balance(txn.get(&self.balances, &key)?.as_deref()) + amount;
        txn.send(&self.accounts, self.accounts.partition_for(&key), key, balance.to_string())?;
        Ok(balance)
    }

    /// Prints the name of each transfer once it is committed.
    async fn transfer_for_ever(self, producer: Producer, seed: u64) -> Result<()> {
        let mut random = Rng::new(seed);
        for number in 0_u64.. {
            let name = format!("transfer-{seed}-{number}");
            let from = random.below(ACCOUNTS as u64) as usize;
            let to = random.below(ACCOUNTS as u64) as usize;
            let amount = 1 + random.below(60) as i64;

            // The error is `None` if the account would be overdrawn.
            let transfer = producer.transact_async(|txn| {
                if self.add(txn, from, -amount)? < 0 {
                    return Err(None);
                }
                self.add(txn, to, amount)?;
                Ok(txn.send(&self.transfers, 0, &name, format!("{from} {to} {amount}"))?)
            });
            match transfer.await {
                Ok(()) => println!("{name}"),
                Err(None) => {}
                Err(Some(error)) => return Err(error),
            }
        }
        Ok(())
    }

    /// Recomputes every balance from the transfers, and returns their names.
    fn audit(&self) -> Outcome<BTreeSet<String>> {
        let mut balances = [OPENING; ACCOUNTS];
        let mut names = BTreeSet::new();
        for record in self.transfers.read_committed(0, ..)? {
            let record = record?;
            let fields =
                text(record.value()).split(' ').map(str::parse).collect::<Result<Vec<usize>, _>>()?;
            let [from, to, amount] = fields[..] else { panic!("{record:?} is no transfer") };

            balances[from] -= amount as i64;
            assert!(balances[from] >= 0, "{record:?} overdraws its account");
            balances[to] += amount as i64;
            assert!(names.insert(text(record.key())), "{record:?} is repeated");
        }

        let snapshot = self.balances.snapshot_all()?;
        for (account, expected) in balances.into_iter().enumerate() {
            assert_eq!(
                parse_balance(snapshot.get(account.to_string())?.as_deref()),
                expected,
                "account {account}"
            );
        }
        Ok(names)
    }
}

fn parse_balance(value: Option<&[u8]>) -> i64 {
    value.map_or(OPENING, |value| text(Some(value)).parse().expect("a balance"))
}

#[test]
fn sixteen_tokio_tasks_without_a_lock_keep_every_balance_through_sigkills() -> Outcome {
    if let Ok(setup) = std::env::var(CHILD) {
        return run_until_killed(&setup);
    }

    let temporary = tempfile::tempdir()?;
    let directory = temporary.path().to_str().ok_or("no UTF-8 path")?;
    let mut acknowledged = BTreeSet::new();
    let kills = scaled(4, 100);
    for run in 0..kills {
        let mut child = Command::new(std::env::current_exe()?)
            .args(["ledger::sixteen_tokio_tasks", "--nocapture"])
            .env(CHILD, serde_json::to_string(&(directory, run))?)
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(child.stdout.take().ok_or("no pipe")?).lines().map_while(Result::ok);
        let mut names = lines.filter(|line| line.starts_with("transfer-"));

        acknowledged.extend(names.by_ref().take(150));
        // The prime factor varies the moment of the kill.
        std::thread::sleep(Duration::from_micros(run * 7919 % 20_000));
        child.kill()?;
        assert_eq!(child.wait()?.signal(), Some(nix::libc::SIGKILL), "child {run} ended by itself");
        acknowledged.extend(names);

        // Every other child has to recover the directory itself.
        if run % 2 == 1 {
            let committed = Ledger::open(directory)?.audit()?;
            assert_eq!(acknowledged.difference(&committed).next(), None, "after kill {run}");
        }
    }
    println!("{kills} kills, {} acknowledged transfers", acknowledged.len());
    Ok(())
}

fn run_until_killed(setup: &str) -> Outcome {
    let (directory, run): (String, u64) = serde_json::from_str(setup)?;
    let ledger = Ledger::open(&directory)?;
    tokio::runtime::Builder::new_multi_thread().worker_threads(4).build()?.block_on(async {
        let mut tasks = tokio::task::JoinSet::new();
        for task in 0..TASKS {
            let producer = ledger.store.producer_async(&format!("teller-{task}")).await?;
            tasks.spawn(ledger.clone().transfer_for_ever(producer, run * TASKS + task));
        }
        Err(format!("a task has ended: {:?}", tasks.join_next().await).into())
    })
}
