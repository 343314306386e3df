//! Producer id blocks from the controller, or from a local file.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;

use redrive::coordinator::{BlockResponse, ProducerIdBlocks, ProducerIdFile, ProducerIdManager, ProducerIds};
use redrive::io::Storage;
use redrive::testing::{ManualClock, MemoryStorage};
use redrive::types::ProducerId;

/// A controller whose responses are driven by the test.
#[derive(Default)]
struct Controller {
    requests: Mutex<Vec<BlockResponse>>,
}

impl Controller {
    fn take(&self) -> Vec<BlockResponse> {
        std::mem::take(&mut *self.requests.lock().expect("no panic"))
    }

    /// Takes the only queued request.
    fn request(&self) -> BlockResponse {
        let mut requests = self.take();
        assert_eq!(requests.len(), 1);
        requests.remove(0)
    }
}

impl ProducerIdBlocks for Controller {
    fn request(&self, response: BlockResponse) {
        self.requests.lock().expect("no panic").push(response);
    }
}

const FIRST_ID: i64 = 4000;
/// The ids between two blocks, as if other brokers had taken them.
const GAP: i64 = 7;

struct NextBlock {
    number: usize,
    first_id: i64,
}

/// A controller that responds at once, cycling through these block sizes.
struct ImmediateController {
    sizes: &'static [i32],
    next: Mutex<NextBlock>,
}

impl ProducerIdBlocks for ImmediateController {
    fn request(&self, response: BlockResponse) {
        let mut next = self.next.lock().expect("no panic");
        let size = self.sizes[next.number % self.sizes.len()];
        let first = next.first_id;
        next.number += 1;
        next.first_id += i64::from(size) + GAP;
        drop(next);
        response.grant(first, size);
    }
}

fn manager() -> (Arc<Controller>, Arc<ManualClock>, ProducerIdManager) {
    let controller = Arc::<Controller>::default();
    let clock = Arc::new(ManualClock::new(1000));
    let manager = ProducerIdManager::new(Arc::clone(&controller) as _, Arc::clone(&clock) as _);
    (controller, clock, manager)
}

#[test]
fn concurrent_threads_get_distinct_ids_from_granted_blocks() {
    for sizes in [&[1][..], &[2, 1, 5], &[10], &[1000, 3]] {
        let blocks = Arc::new(ImmediateController {
            sizes,
            next: Mutex::new(NextBlock { number: 0, first_id: FIRST_ID }),
        });
        let manager = ProducerIdManager::new(Arc::clone(&blocks) as _, Arc::new(ManualClock::new(0)));

        // While one thread requests a block, the others may get no id.
        let next = |_| std::iter::repeat_with(|| manager.next()).flatten().next().expect("an id").0;
        let take = || (0..500).map(next).collect::<Vec<_>>();
        let ids: Vec<i64> = thread::scope(|scope| {
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(take)).collect();
            threads.into_iter().flat_map(|thread| thread.join().expect("no panic")).collect()
        });
        assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), 2000, "{sizes:?}");

        let mut granted = BTreeSet::new();
        let mut first = FIRST_ID;
        for size in sizes.iter().cycle().take(blocks.next.lock().expect("no panic").number) {
            granted.extend(first..first + i64::from(*size));
            first += i64::from(*size) + GAP;
        }
        assert!(ids.iter().all(|id| granted.contains(id)), "{sizes:?}");
    }
}

#[test]
fn no_id_is_available_until_the_one_outstanding_request_is_granted() {
    let (controller, _, manager) = manager();
    for _ in 0..3 {
        assert_eq!(manager.next(), None);
    }

    controller.request().grant(100, 2);
    assert_eq!(manager.next(), Some(ProducerId(100)));
    assert_eq!(manager.next(), Some(ProducerId(101)));
    for _ in 0..3 {
        assert_eq!(manager.next(), None);
    }

    controller.request().grant(102, 1);
    assert_eq!(manager.next(), Some(ProducerId(102)));
}

#[test]
fn the_next_block_is_requested_when_ninety_percent_is_used() {
    let (controller, _, manager) = manager();
    controller.request().grant(0, 100);
    for id in 0..89 {
        assert_eq!(manager.next(), Some(ProducerId(id)));
    }
    assert_eq!(controller.take().len(), 0);

    assert_eq!(manager.next(), Some(ProducerId(89)));
    let response = controller.request();
    for id in 90..100 {
        assert_eq!(manager.next(), Some(ProducerId(id)));
    }

    response.grant(500, 100);
    assert_eq!(manager.next(), Some(ProducerId(500)));
}

#[test]
fn a_failed_request_is_retried_after_50_ms() {
    let (controller, clock, manager) = manager();
    drop(controller.request());
    for _ in 0..5 {
        assert_eq!(manager.next(), None);
        clock.advance(9);
    }
    assert_eq!(controller.take().len(), 0, "45 ms have passed");

    clock.advance(5);
    assert_eq!(manager.next(), None);
    controller.request().grant(7, 1);
    assert_eq!(manager.next(), Some(ProducerId(7)));
}

#[test]
fn a_clock_set_back_does_not_delay_the_retry() {
    let (controller, clock, manager) = manager();
    drop(controller.request());
    clock.advance(-1000);
    assert_eq!(manager.next(), None);
    controller.request().grant(7, 1);
    assert_eq!(manager.next(), Some(ProducerId(7)));
}

#[test]
fn overlapping_negative_empty_and_overflowing_blocks_are_rejected() {
    let (controller, clock, manager) = manager();
    controller.request().grant(1000, 10);
    for _ in 0..9 {
        assert!(manager.next().is_some());
    }

    for (first, count) in [(1005, 10), (990, 10), (-5, 10), (2000, 0), (2000, -3), (i64::MAX - 3, 10)] {
        controller.request().grant(first, count);
        clock.advance(50);

        // Takes the last id of the block, and then none.
        manager.next();
    }
    assert_eq!(manager.next(), None);

    controller.request().grant(1010, 10);
    assert_eq!(manager.next(), Some(ProducerId(1010)));
}

#[test]
fn the_producer_id_file_never_repeats_an_id_and_rejects_bad_content() {
    let memory = MemoryStorage::new();
    memory.create_directory("/d");
    let storage: Arc<dyn Storage> = Arc::new(memory.clone());
    let open = || ProducerIdFile::open(Arc::clone(&storage), Path::new("/d/producer-ids"), ProducerId(500));
    let take = |count: usize| {
        let ids = open().expect("a file");
        (0..count).map(|_| ids.next().expect("an id").0).collect::<Vec<_>>()
    };

    // Each reopening skips the rest of the last block.
    assert_eq!(take(3), [500, 501, 502]);
    assert_eq!(take(1001), (1500..2501).collect::<Vec<_>>());
    assert_eq!(take(1), [3500]);

    // Blocks of 1,000, 1,000, 2,000 and 4,000 ids.
    assert_eq!(take(4001), (4500..8501).collect::<Vec<_>>());
    assert_eq!(take(1), [12_500]);

    for wrong in ["", "-1\n", "x", "99999999999999999999\n"] {
        memory.write("/d/producer-ids", wrong.as_bytes().to_vec());
        assert!(open().is_err(), "{wrong:?}");
    }
}
