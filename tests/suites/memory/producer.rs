//! Bytes that a producer costs, at the best and the worst load of the hash map.

use redrive::batch::BatchFrame;
use redrive::internals::ProducerAppendOrigin;
use redrive::producer_state::ProducerStateManager;
use redrive::types::Offset;
use redrive_tests::isolation::ran_in_child;
use redrive_tests::logs::BatchSpec;

use crate::{ALLOCATOR, peak_of};

/// `producer.id.expiration.ms`.
const EXPIRATION_MS: i64 = 1000;

/// A value, and the memory that making it took.
struct Measured<T> {
    value: T,
    /// The bytes that are still allocated.
    bytes: usize,
    peak: usize,
}

fn measure<T>(work: impl FnOnce() -> T) -> Measured<T> {
    // Keep any one-time allocations of the process out of the measurement.
    drop(state_of(1, 2));

    let before = ALLOCATOR.current_usage();
    let (value, peak) = peak_of(work);
    Measured { value, bytes: ALLOCATOR.current_usage() - before, peak }
}

fn batches(producer_id: i64, count: i32) -> Vec<Vec<u8>> {
    let batch = |sequence| BatchSpec {
        base_offset: i64::from(sequence),
        last_offset_delta: Some(0),
        producer_id,
        producer_epoch: 0,
        base_sequence: sequence,
        ..BatchSpec::default()
    };
    (0..count).map(|sequence| batch(sequence).encode()).collect()
}

/// A state in which every producer stays active.
fn state_of(producers: i64, batches_each: i32) -> ProducerStateManager {
    let mut state = ProducerStateManager::new(EXPIRATION_MS);
    state.set_active_min(20_000);
    fill(state, producers, batches_each)
}

fn fill(mut state: ProducerStateManager, producers: i64, batches_each: i32) -> ProducerStateManager {
    for producer_id in 0..producers {
        for batch in batches(producer_id, batches_each) {
            state.replay_batch(&BatchFrame::new(&batch).expect("a batch")).expect("in order");
        }
    }
    state
}

#[test]
fn an_active_producer_stays_within_its_memory_bound() {
    if ran_in_child() {
        return;
    }

    // A table of 2^n slots doubles when it is more than 7/8 full.
    let fullest = 14_336;
    let emptiest = 14_337;
    for (producers, batches, limit) in
        [(fullest, 1, 90), (fullest, 2, 190), (fullest, 9, 190), (emptiest, 1, 120), (emptiest, 9, 210)]
    {
        let Measured { value: state, bytes, .. } = measure(|| state_of(producers, batches));
        let each = bytes / usize::try_from(producers).expect("positive");
        println!("{producers} producers with {batches} batches: {each} bytes each");
        assert_eq!(state.len(), usize::try_from(producers).expect("positive"));
        assert!(each <= limit, "{each} bytes");
        assert!(each >= 56, "{each} bytes is too few: nothing was measured");
    }
}

#[test]
fn an_idle_producer_takes_at_most_16_bytes() {
    if ran_in_child() {
        return;
    }

    // Without `keep_active_producers`, only about a thousand producers stay in the hash map. The others become idle,
    // and are packed into pages, which costs far less.
    let Measured { value: state, peak, .. } =
        measure(|| fill(ProducerStateManager::new(EXPIRATION_MS), 50_000, 1));
    assert!(peak / state.len() <= 16, "{peak} bytes for producers that are mostly idle");
}

#[test]
fn a_state_with_one_producer_is_small() {
    if ran_in_child() {
        return;
    }

    let Measured { bytes, .. } = measure(|| state_of(1, 1));
    println!("one producer with one batch: {bytes} bytes");
    assert!(bytes <= 400, "{bytes} bytes for one producer");
}

#[test]
fn appends_of_a_known_producer_allocate_nothing() {
    if ran_in_child() {
        return;
    }

    let batches = batches(0, 200);
    let mut state = state_of(1, 9);
    let Measured { peak, .. } = measure(|| {
        for (offset, batch) in batches.iter().enumerate().skip(9) {
            let frame = BatchFrame::new(batch).expect("a batch");
            let mut analysis = state.begin_analysis(ProducerAppendOrigin::Client);
            assert_eq!(state.analyze_batch(&mut analysis, &frame, None, 0), Ok(None), "{offset}");
            assert!(state.apply_analysis(analysis, Offset(0)).is_empty());
        }
    });
    assert_eq!(peak, 0, "bytes for an append");
}

#[test]
fn expiry_frees_the_memory_of_producers() {
    if ran_in_child() {
        return;
    }

    let Measured { value: kept, bytes, .. } = measure(|| {
        let mut state = state_of(10_000, 2);
        assert_eq!(state.remove_expired(i64::MAX), 10_000);
        state
    });
    assert!(kept.is_empty() && bytes < 1000, "{bytes} bytes for nothing");
}
