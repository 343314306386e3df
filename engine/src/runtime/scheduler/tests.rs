//! Tests the scheduler's queue step by step, and then the scheduler with real threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam::channel::{Receiver, Sender, unbounded};

use super::queue::{JobQueue, RunOutcome};
use super::*;

/// A job is a name, whose first letter is its lane.
type Name = &'static str;

const TIMEOUT: Duration = Duration::from_secs(60);

fn policy(job: &Name) -> Policy {
    let duty = Policy { name: job, lane: &job[..1], threads: 1, role: Role::Duty, interval_ms: None };
    match *job {
        "queue" => Policy { threads: 2, role: Role::Queue, ..duty },
        "cache" => Policy { role: Role::Cache, ..duty },
        "interval" => Policy { interval_ms: Some(500), ..duty },
        _ => duty,
    }
}

fn take(queue: &mut JobQueue<Name>, job: Name) -> bool {
    queue.take(&job[..1], thread::current().id()).is_some()
}

fn finish(queue: &mut JobQueue<Name>, job: Name, outcome: RunOutcome) {
    queue.release(&job[..1]);
    queue.finish(&job, thread::current().id(), outcome);
}

fn done(started_ms: i64) -> RunOutcome {
    RunOutcome::Done { next: None, started_ms: Some(started_ms) }
}

fn failed(failed_ms: i64, is_disk_full: bool) -> RunOutcome {
    RunOutcome::Failed { failure: Failure { reason: "no luck".to_owned(), is_disk_full }, failed_ms }
}

#[test]
fn requests_before_a_run_coalesce_and_one_during_a_run_repeats_it() {
    let mut queue = JobQueue::new(Box::new(policy));
    queue.schedule(&"a", Due::Now);
    queue.schedule(&"a", Due::Now);
    assert!(take(&mut queue, "a"));
    queue.schedule(&"a", Due::Now);
    assert!(!take(&mut queue, "a"), "a job does not run twice at once");
    finish(&mut queue, "a", done(0));
    assert!(take(&mut queue, "a"));
    finish(&mut queue, "a", done(0));
    assert!(!take(&mut queue, "a"));
    assert_eq!((queue.next_deadline(), queue.next_wall_deadline_ms()), (None, None));
}

#[test]
fn a_queue_runs_on_as_many_threads_as_its_lane_has() {
    let mut queue = JobQueue::new(Box::new(policy));
    (0..3).for_each(|_| queue.schedule(&"queue", Due::Now));
    assert_eq!([(); 3].map(|()| take(&mut queue, "queue")), [true, true, false]);
}

#[test]
fn the_earliest_deadline_counts_and_a_run_cancels_the_others() {
    let mut queue = JobQueue::new(Box::new(policy));
    let now = Instant::now();
    for seconds in [5, 3, 4] {
        queue.schedule(&"a", Due::At(now + Duration::from_secs(seconds)));
        queue.schedule(&"a", Due::WallClock(seconds as i64));
    }
    queue.advance_to(now + Duration::from_secs(2));
    queue.advance_wall_clock_to(2);
    assert!(!take(&mut queue, "a"));
    queue.advance_wall_clock_to(3);
    assert!(take(&mut queue, "a"));
    assert_eq!((queue.next_deadline(), queue.next_wall_deadline_ms()), (None, None));
}

#[test]
fn a_job_with_several_monotonic_deadlines_runs_at_the_earliest() {
    let mut queue = JobQueue::new(Box::new(policy));
    let now = Instant::now();
    for seconds in [5, 3, 4] {
        queue.schedule(&"a", Due::At(now + Duration::from_secs(seconds)));
    }
    queue.advance_to(now + Duration::from_secs(3));
    assert!(take(&mut queue, "a"));
}

#[test]
fn only_a_retired_job_that_runs_on_another_thread_is_waited_for() {
    let runner = thread::current().id();
    let closer = thread::spawn(|| thread::current().id()).join().expect("no panic");
    let mut queue = JobQueue::new(Box::new(policy));
    for job in ["a", "b"] {
        queue.schedule(&job, Due::Now);
        assert!(take(&mut queue, job));
    }
    queue.retire(|job| *job == "a");
    assert!(queue.has_retired_run(closer));
    assert!(!queue.has_retired_run(runner), "a job does not wait for itself");
    finish(&mut queue, "a", done(0));
    assert!(!queue.has_retired_run(closer), "the other job is not retired");
}

#[test]
fn a_job_with_an_interval_waits_for_it_unless_the_clock_is_set_back() {
    let mut queue = JobQueue::new(Box::new(policy));
    queue.schedule(&"interval", Due::Now);
    assert!(take(&mut queue, "interval"));
    queue.schedule(&"interval", Due::WallClock(1100));
    finish(&mut queue, "interval", done(1000));
    queue.schedule(&"interval", Due::Now);
    assert_eq!(queue.next_wall_deadline_ms(), Some(1500));
    assert!(!take(&mut queue, "interval"));
    queue.reset_wall_clock();
    assert!(take(&mut queue, "interval"));
}

#[test]
fn a_clock_that_is_set_back_during_a_run_does_not_postpone_the_next_run() {
    let due_again_at =
        |now_ms| RunOutcome::Done { next: Some(Due::WallClock(now_ms)), started_ms: Some(now_ms) };
    let mut queue = JobQueue::new(Box::new(policy));
    queue.schedule(&"interval", Due::Now);
    assert!(take(&mut queue, "interval"));

    queue.reset_wall_clock();
    finish(&mut queue, "interval", due_again_at(300_000));
    assert!(take(&mut queue, "interval"));

    finish(&mut queue, "interval", due_again_at(1000));
    assert_eq!(queue.next_wall_deadline_ms(), Some(1500), "the run after that waits for its interval again");
}

#[test]
fn a_failed_job_backs_off_ever_longer_and_only_a_duty_is_reported_until_it_succeeds() {
    for (job, is_disk_full, waits_ms, is_reported) in [
        ("duty", true, [10_000, 20_000, 40_000], true),
        ("interval", false, [500, 1000, 2000], true),
        ("cache", false, [10_000, 20_000, 40_000], false),
        ("cache", true, [3_600_000; 3], false),
    ] {
        let mut queue = JobQueue::new(Box::new(policy));
        queue.schedule(&job, Due::Now);
        for wait_ms in waits_ms {
            assert!(take(&mut queue, job));
            finish(&mut queue, job, failed(0, is_disk_full));
            queue.schedule(&job, Due::Now);
            queue.advance_wall_clock_to(wait_ms - 1);
            assert!(!take(&mut queue, job), "{job} has ignored its backoff of {wait_ms} ms");
            queue.advance_wall_clock_to(wait_ms);
        }
        assert_eq!(queue.failure(), is_reported.then(|| (job, "no luck".to_owned())));
        assert!(take(&mut queue, job));
        finish(&mut queue, job, done(0));
        assert_eq!(queue.failure(), None);
    }
    assert_eq!(backoff_ms(60_000, u32::MAX), 86_400_000);
}

#[test]
fn a_checkpoint_is_due_once_it_saves_its_cost_or_at_a_close_its_minimum() {
    let later = Due::WallClock(7);
    let due = |saved_bytes, occasion| {
        let discount = Some(Discount { cost_bytes: 50, from: later });
        Payoff { saved_bytes, cost_bytes: 100, discount }.due(occasion, 10)
    };
    assert_eq!([49, 50, 100].map(|bytes| due(bytes, Occasion::Running)), [None, Some(later), Some(Due::Now)]);
    assert_eq!([9, 10].map(|bytes| due(bytes, Occasion::Closing)), [None, Some(Due::Now)]);
    assert_eq!([0, 1].map(|bytes| due(bytes, Occasion::Requested)), [None, Some(Due::Now)]);
}

/// Reports each run and each panic. The job `long` waits for a message.
struct Recorder {
    runs: Sender<String>,
    go_on: Receiver<()>,
}

impl Runner<Name> for Recorder {
    fn run(&self, job: &Name, _: Occasion) -> Result<Option<Due>, Failure> {
        let thread = thread::current();
        self.runs.send(format!("{job} on {}", thread.name().unwrap_or_default())).expect("a test");
        assert!(*job != "panic", "too much");
        if *job == "long" {
            self.go_on.recv_timeout(TIMEOUT).expect("a message");
        }
        Ok(None)
    }

    fn panicked(&self, name: &'static str, reason: String) {
        self.runs.send(format!("{name}: {reason}")).expect("a test");
    }
}

fn start(now_ms: &Arc<AtomicI64>) -> (Scheduler<Name>, impl Fn() -> String + use<>, Sender<()>) {
    let now_ms = Arc::clone(now_ms);
    let clock = WallClock {
        now_ms: Box::new(move || now_ms.load(Ordering::SeqCst)),
        sleep_max: Duration::from_millis(1),
    };
    let scheduler = Scheduler::new(policy, clock);
    let (runs, reported) = unbounded();
    let (release, go_on) = unbounded();
    scheduler.start(Arc::new(Recorder { runs, go_on })).expect("a thread");
    (scheduler, move || reported.recv_timeout(TIMEOUT).expect("a run"), release)
}

#[test]
fn a_long_job_delays_no_other_lane_and_a_panic_ends_no_lane() {
    let (scheduler, next, release) = start(&Arc::default());
    scheduler.schedule(&"long", Due::Now);
    assert_eq!(next(), "long on redrive-l");
    scheduler.schedule(&"panic", Due::Now);
    scheduler.schedule(&"prompt", Due::Now);
    assert_eq!([next(), next(), next()], ["panic on redrive-p", "panic: too much", "prompt on redrive-p"]);
    release.send(()).expect("a job");
    scheduler.close();
}

#[test]
fn a_job_runs_when_the_wall_clock_reaches_its_time_or_is_set_back() {
    let now_ms = Arc::new(AtomicI64::new(1000));
    let (scheduler, next, _) = start(&now_ms);
    scheduler.schedule(&"a", Due::WallClock(1 << 40));
    scheduler.schedule(&"b", Due::WallClock(1 << 30));
    now_ms.store(1 << 30, Ordering::SeqCst);
    assert_eq!(next(), "b on redrive-b");
    now_ms.store(0, Ordering::SeqCst);
    assert_eq!(next(), "a on redrive-a");
    scheduler.close();
}
