//! The controller: starts and kills the brokers, elects the leaders of partitions, and gives out producer ids.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use redrive::types::TopicPartition;

use crate::cluster::{BROKERS, Leadership, Metadata, coordinators, encode, partitions};
use crate::services::PATIENCE;
use crate::steps::Step;
use crate::wire::{Fault, Message, address, call, listen, read, write};

/// Producer ids that a broker gets at once.
const BLOCK: i64 = 10;
/// After so long a run has failed.
pub(crate) const DEADLINE: Duration = Duration::from_secs(60);

/// Tries something until it is so.
pub(crate) fn until(what: &str, mut is_so: impl FnMut() -> Result<bool, Fault>) -> Result<(), Fault> {
    let begin = Instant::now();
    while !is_so()? {
        if begin.elapsed() > DEADLINE {
            return Err(format!("in {DEADLINE:?} it did not come to this: {what}").into());
        }
        thread::sleep(Duration::from_millis(2));
    }
    Ok(())
}

pub(crate) struct Controller {
    folder: PathBuf,
    brokers: Vec<Broker>,
    metadata: Metadata,
}

#[derive(Default)]
struct Broker {
    process: Option<Child>,
    is_paused: bool,
}

/// Never leak a child process.
impl Drop for Broker {
    fn drop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

impl Controller {
    /// Starts all brokers. The first one has the transactions, and each a partition with data.
    pub(crate) fn start(folder: &Path) -> Result<Self, Fault> {
        let listener = listen(&address(folder, -1))?;
        thread::spawn(move || {
            let next = AtomicI64::new(0);
            for mut stream in listener.incoming().flatten() {
                let first = next.fetch_add(BLOCK, Ordering::Relaxed);
                // If the response is lost, so is the block.
                let answer = format!("{first} {}", first + BLOCK).into();
                let _ = read(&mut stream).and_then(|_| write(&mut stream, &answer));
            }
        });
        let in_sync: Vec<i32> = (0..BROKERS).collect();
        let leadership = |partition: TopicPartition| {
            let leader = partition.partition % BROKERS;
            (partition, Leadership { leader, epoch: 0, in_sync: in_sync.clone() })
        };
        let metadata = partitions().map(leadership).collect();
        let brokers = (0..BROKERS).map(|_| Broker::default()).collect();
        let mut controller = Self { folder: folder.to_owned(), brokers, metadata };
        in_sync.into_iter().try_for_each(|broker| controller.start_broker(broker))?;
        controller.announce()?;
        Ok(controller)
    }

    pub(crate) fn ask(&self, broker: i32, request: impl Into<Message>) -> Result<Message, Fault> {
        Ok(call(&address(&self.folder, broker), &request.into(), PATIENCE * 5)?)
    }

    fn broker(&mut self, broker: i32) -> &mut Broker {
        &mut self.brokers[broker as usize]
    }

    // ---- processes ----

    fn start_broker(&mut self, id: i32) -> Result<(), Fault> {
        let process = Command::new(std::env::current_exe()?)
            .args(["broker", &id.to_string()])
            .arg(&self.folder)
            .stdin(Stdio::piped())
            .spawn()?;
        *self.broker(id) = Broker { process: Some(process), is_paused: false };
        until("a broker listens", || {
            let process = self.broker(id).process.as_mut().ok_or("no such process")?;
            match process.try_wait()? {
                Some(status) => Err(format!("broker {id} ended with {status}").into()),
                None => Ok(self.ask(id, "is-reached").is_ok()),
            }
        })
    }

    /// SIGKILL: what it had not written yet is gone.
    pub(crate) fn kill(&mut self, broker: i32) {
        *self.broker(broker) = Broker::default();
    }

    /// The process stands still, and knows nothing of it.
    pub(crate) fn pause(&mut self, broker: i32) -> Result<(), Fault> {
        self.broker(broker).is_paused = true;
        self.signal(broker, Signal::SIGSTOP)
    }

    /// It goes on with what it knew. The controller has told it nothing yet.
    pub(crate) fn wake_up(&mut self, broker: i32) -> Result<(), Fault> {
        self.signal(broker, Signal::SIGCONT)
    }

    fn signal(&mut self, broker: i32, signal: Signal) -> Result<(), Fault> {
        let process = self.broker(broker).process.as_ref().ok_or("no such process")?;
        Ok(kill(Pid::from_raw(process.id().try_into()?), signal)?)
    }

    /// Ends all brokers as one should.
    pub(crate) fn stop(mut self) -> Result<(), Fault> {
        let processes = self.brokers.iter_mut().filter_map(|broker| broker.process.as_mut());
        let mut processes: Vec<&mut Child> = processes.collect();
        processes.iter_mut().for_each(|process| drop(process.stdin.take()));
        for process in processes {
            let status = process.wait()?;
            if !status.success() {
                return Err(format!("a broker ended with {status}").into());
            }
        }
        Ok(())
    }

    // ---- elections ----

    /// Tells all brokers that can hear it.
    fn announce(&self) -> Result<(), Fault> {
        for (id, broker) in (0..).zip(&self.brokers) {
            if broker.process.is_some() && !broker.is_paused {
                let line = "metadata".to_owned();
                let answer = self.ask(id, Message { line, body: encode(&self.metadata) })?;
                expect(&answer)?;
            }
        }
        Ok(())
    }

    /// Does without a broker. What it led is led by another one that has all that was acknowledged: by `next`, if that is one.
    pub(crate) fn fail_over(&mut self, gone: i32, next: i32) -> Result<(), Fault> {
        for leadership in self.metadata.values_mut() {
            let Leadership { leader, epoch, in_sync } = leadership;
            in_sync.retain(|broker| *broker != gone);
            if *leader == gone {
                let other = in_sync.iter().find(|broker| **broker == next).or(in_sync.first());
                (*leader, *epoch) = (other.copied().unwrap_or(-1), *epoch + 1);
            }
        }
        self.announce()
    }

    /// Lets a broker lead everything, whatever it lacks: `unclean.leader.election.enable`.
    pub(crate) fn elect_unclean(&mut self, leader: i32) -> Result<(), Fault> {
        for leadership in self.metadata.values_mut() {
            let epoch = leadership.epoch + 1;
            *leadership = Leadership { leader, epoch, in_sync: vec![leader] };
        }
        self.start_broker(leader)?;
        self.announce()
    }

    /// Brings a broker back, restarting it if it was killed. It may lead again once it has caught up.
    pub(crate) fn take_back(&mut self, broker: i32) -> Result<(), Fault> {
        self.broker(broker).is_paused = false;
        if self.broker(broker).process.is_none() {
            self.start_broker(broker)?;
        }
        self.announce()?;
        for partition in partitions() {
            let TopicPartition { topic, partition: number } = &partition;
            let leader = self.metadata[&partition].leader;
            let request = format!("join {topic} {number} {broker}");
            until("a follower has the whole log", || Ok(self.ask(leader, request.clone())?.line == "NONE"))?;
            self.metadata.entry(partition).and_modify(|known| known.in_sync.push(broker));
        }
        self.announce()
    }

    // ---- what goes on ----

    /// Has the coordinator stop once a transaction has got to a step.
    pub(crate) fn stop_at(&self, step: Step) -> Result<(), Fault> {
        expect(&self.ask(self.coordinator(), format!("stop-at {}", step.name()))?)
    }

    /// Waits for that.
    pub(crate) fn stopped(&self) -> Result<(), Fault> {
        let is_reached = || Ok(self.ask(self.coordinator(), "is-reached")?.line == "NONE true");
        until("a transaction gets to a step", is_reached)
    }

    fn coordinator(&self) -> i32 {
        self.metadata[&coordinators()].leader
    }

    /// Whether no transaction is open, and all replicas end at the same offsets, but for a broker that was paused.
    pub(crate) fn is_quiet(&self) -> Result<bool, Fault> {
        for partition in partitions() {
            let request = format!("state {} {}", partition.topic, partition.partition);
            let leader = self.ask(self.metadata[&partition].leader, request.clone())?.line;
            if !leader.ends_with(" 0") {
                return Ok(false);
            }
            for broker in (0..BROKERS).filter(|broker| !self.brokers[*broker as usize].is_paused) {
                if self.ask(broker, request.clone())?.line != leader {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

pub(crate) fn expect(answer: &Message) -> Result<(), Fault> {
    match answer.words().word()? {
        "NONE" => Ok(()),
        error => Err(error.into()),
    }
}
