//! Which markers a partition leader accepts: producer and coordinator fencing, retries, and markers without data.

use redrive::batch::{EndTransactionMarker, TransactionMarker};
use redrive::log::{Log, LogConfig, MarkerRequest};
use redrive::log_dir::{LedLog, MarkerError, end_transactions};
use redrive::transaction_log::TransactionState;
use redrive::types::{Offset, ProducerId, TopicPartition};
use redrive_tests::harness::log::{
    self as harness, Fixture, NOW, every_batch, lead_at, marker_results, memory, places, produced,
    transactional,
};
use redrive_tests::harness::replay::Root;
use redrive_tests::logs::{BatchSpec, SegmentFile, TransactionValue, encode_key};
use redrive_tests::vectors::to_hex;

use crate::support::{Abort, aborts};

/// A producer's batch.
#[derive(Clone, Copy)]
struct Data {
    producer_id: i64,
    epoch: i16,
    sequence: i32,
    records: usize,
    is_transactional: bool,
}

#[derive(Clone, Copy)]
struct Marker {
    producer_id: i64,
    epoch: i16,
    coordinator_epoch: i32,
    committed: bool,
    /// The transaction version. From version 2 on, each marker bumps the epoch.
    version: i16,
}

const DATA: Data = Data { producer_id: 7, epoch: 0, sequence: 0, records: 1, is_transactional: true };
const IDEMPOTENT: Data = Data { is_transactional: false, ..DATA };
const ABORT: Marker = Marker { producer_id: 7, epoch: 0, coordinator_epoch: 0, committed: false, version: 0 };
const COMMIT: Marker = Marker { committed: true, ..ABORT };
/// The index entry of a log that starts with [`DATA`] and [`ABORT`].
const FIRST_ABORT: Abort = Abort { producer: 7, first: 0, marker: 1, stable: 2 };

impl Marker {
    fn request(self) -> MarkerRequest {
        let end =
            EndTransactionMarker { committed: self.committed, coordinator_epoch: self.coordinator_epoch };
        let marker =
            TransactionMarker { producer_id: ProducerId(self.producer_id), producer_epoch: self.epoch, end };
        MarkerRequest { marker, transaction_version: self.version }
    }
}

/// All markers of a test fit in one segment.
fn config() -> LogConfig {
    LogConfig { segment_index_bytes: 1 << 16, index_interval_bytes: 4096, ..every_batch() }
}

struct Leader {
    dir: Fixture,
    log: Log,
}

/// Loads a PrepareAbort record from a transaction log, and returns the marker that the coordinator would send for it.
fn pending_abort(producer_id: i64, producer_epoch: i16, tags: Vec<(u32, Vec<u8>)>) -> Marker {
    const PREPARE_ABORT: i8 = 3;
    let partitions = Some(Vec::new());
    let value = TransactionValue {
        producer_id,
        producer_epoch,
        status: PREPARE_ABORT,
        partitions,
        tags,
        ..TransactionValue::default()
    };
    let bytes = BatchSpec::single(0, encode_key(0, b"a"), Some(value.encode())).encode();

    let loaded = Root::of(&[SegmentFile { base_offset: 0, bytes }]).replay().run().expect("a load");
    let pending: Vec<_> = loaded.pending_completion().map(|entry| entry.expect("an entry")).collect();
    let [pending] = &pending[..] else { panic!("{} ids wait for their markers", pending.len()) };
    let metadata = pending.metadata().expect("a value");
    Marker {
        producer_id: metadata.producer_id.0,
        epoch: metadata.producer_epoch,
        coordinator_epoch: 0,
        committed: metadata.state == TransactionState::PrepareCommit,
        version: metadata.client_transaction_version,
    }
}

impl Leader {
    fn produce(&self, data: Data) -> Result<(), &'static str> {
        let batch = produced(0, data.records, data.producer_id, data.epoch, data.sequence);
        let batch = if data.is_transactional { transactional(batch) } else { batch };
        lead_at(&self.log, &batch, 0, NOW)
            .map(drop)
            .map_err(|error| error.error_name().expect("a protocol error"))
    }

    fn end(&self, marker: Marker) -> Result<(), &'static str> {
        self.end_all(&[marker])
    }

    /// Appends the markers in one call, and returns the first rejection.
    fn end_all(&self, markers: &[Marker]) -> Result<(), &'static str> {
        let requests: Vec<_> = markers.iter().map(|marker| marker.request()).collect();
        let results = marker_results(self.log.append_markers(&requests, 0, NOW)).results;
        assert_eq!(results.len(), markers.len());
        results
            .into_iter()
            .try_for_each(|result| result.map(drop).map_err(|rejection| rejection.error_name()))
    }

    fn restart(&mut self) {
        self.log.close().expect("a close");
        self.log = self.dir.open(&config());
    }

    /// Raises the high watermark to the log end, and returns the state.
    fn replicate(&self) -> State {
        self.replicate_to(self.log.log_end_offset().0)
    }

    fn replicate_to(&self, high_watermark: i64) -> State {
        let log = &self.log;
        log.update_high_watermark(Offset(high_watermark)).expect("an offset");
        let producers = harness::producers(log).into_iter();
        State {
            stable: log.last_stable_offset().0,
            end: log.log_end_offset().0,
            open: log.ongoing_transactions().iter().map(|one| one.first_offset.0).collect(),
            aborted: aborts(log),
            producers: producers
                .map(|one| Producer {
                    id: one.producer_id.0,
                    epoch: one.producer_epoch,
                    coordinator_epoch: one.coordinator_epoch,
                })
                .collect(),
        }
    }

    /// Replicates the log, and asserts that it ends at `end`, with no open transaction and this transaction index.
    #[track_caller]
    fn assert_settled(&self, end: i64, aborted: &[Abort]) -> State {
        let state = self.replicate();
        assert_eq!((state.stable, state.end), (end, end), "{state:?}");
        assert!(state.open.is_empty(), "{state:?}");
        assert_eq!(state.aborted, aborted);
        state
    }

    /// Replicates the log, and asserts that its last offset, `first`, begins the only open transaction.
    #[track_caller]
    fn assert_ends_with_open(&self, first: i64) -> State {
        let state = self.replicate();
        assert_eq!((state.stable, state.end), (first, first + 1), "{state:?}");
        assert_eq!(state.open, [first]);
        state
    }

    /// The bytes of all transaction index files, in hex.
    fn index_hex(&self) -> String {
        self.dir.with_suffix(".txnindex").iter().map(|name| to_hex(&self.dir.file(name))).collect()
    }
}

#[derive(Debug, PartialEq)]
struct State {
    /// The last stable offset.
    stable: i64,
    end: i64,
    /// The first offset of each open transaction.
    open: Vec<i64>,
    /// The transaction index.
    aborted: Vec<Abort>,
    producers: Vec<Producer>,
}

#[derive(Debug, PartialEq)]
struct Producer {
    id: i64,
    epoch: i16,
    coordinator_epoch: i32,
}

/// Runs `test` on an empty log on each storage, then checks that crash recovery restores the same state.
fn with_leader(test: impl Fn(&mut Leader)) {
    for dir in places() {
        let mut leader = Leader { log: dir.open(&config()), dir };
        test(&mut leader);
        let before = leader.replicate();

        let Leader { dir, log } = leader;
        drop(log);
        let (log, recovery) = dir.open_unclean(&config());
        assert!(!recovery.lost_records(), "{recovery:?}");
        assert_eq!(Leader { dir, log }.replicate(), before, "after recovery");
    }
}

/// A request without a transaction version means version 0.
#[test]
fn a_marker_needs_at_least_the_producers_epoch_and_from_version_2_a_newer_one() {
    const FENCED: Result<(), &str> = Err("INVALID_PRODUCER_EPOCH");
    // The transaction has epoch 5.
    for (version, epoch, expected) in [
        (0, 3, FENCED),
        (0, 4, FENCED),
        (0, 5, Ok(())),
        (0, 6, Ok(())),
        (2, 3, FENCED),
        (2, 5, FENCED),
        (2, 6, Ok(())),
    ] {
        for marker in [ABORT, COMMIT] {
            println!("version {version}, epoch {epoch}, committed {}", marker.committed);
            with_leader(|leader| {
                assert_eq!(leader.produce(Data { epoch: 5, ..DATA }), Ok(()));
                assert_eq!(leader.end(Marker { epoch, version, ..marker }), expected);

                if expected.is_ok() {
                    let aborted = (!marker.committed).then_some(FIRST_ABORT);
                    let state = leader.assert_settled(2, aborted.as_slice());
                    assert_eq!(state.producers, [Producer { id: 7, epoch, coordinator_epoch: 0 }]);
                } else {
                    leader.assert_ends_with_open(0);
                }
            });
        }
    }
}

#[test]
fn a_retried_version_2_marker_leaves_the_producer_as_it_is() {
    with_leader(|leader| {
        let marker = Marker { epoch: 6, version: 2, ..COMMIT };
        assert_eq!(leader.produce(Data { epoch: 5, ..DATA }), Ok(()));
        assert_eq!(leader.end(marker), Ok(()));
        let before = harness::producers(&leader.log);
        assert_eq!(before[0].last_batch, None);

        assert_eq!(leader.end(marker), Ok(()));
        assert_eq!(harness::producers(&leader.log), before);
        let state = leader.assert_settled(3, &[]);
        assert_eq!(state.producers, [Producer { id: 7, epoch: 6, coordinator_epoch: 0 }]);
    });
}

#[test]
fn a_marker_without_data_sets_the_producer_epoch() {
    with_leader(|leader| {
        assert_eq!(leader.end(Marker { epoch: 2, ..ABORT }), Ok(()));
        assert_eq!(leader.produce(Data { epoch: 0, ..IDEMPOTENT }), Err("INVALID_PRODUCER_EPOCH"));
        let batch = Data { epoch: 2, sequence: 17, ..IDEMPOTENT };
        assert_eq!(leader.produce(batch), Err("OUT_OF_ORDER_SEQUENCE_NUMBER"));
        assert_eq!(leader.produce(Data { epoch: 2, ..IDEMPOTENT }), Ok(()));
    });
}

#[test]
fn a_late_version_2_marker_does_not_end_the_next_transaction() {
    with_leader(|leader| {
        assert_eq!(leader.produce(Data { epoch: 5, ..DATA }), Ok(()));
        assert_eq!(leader.end(Marker { epoch: 6, version: 2, ..ABORT }), Ok(()));
        assert_eq!(leader.produce(Data { epoch: 6, sequence: 0, ..DATA }), Ok(()));

        assert_eq!(leader.end(Marker { epoch: 6, version: 2, ..ABORT }), Err("INVALID_PRODUCER_EPOCH"));
        leader.assert_ends_with_open(2);
    });
}

#[test]
fn an_older_coordinator_is_fenced_with_or_without_a_restart() {
    for restarts in [false, true] {
        with_leader(|leader| {
            for coordinator_epoch in [1, 1, 2] {
                assert_eq!(leader.end(Marker { coordinator_epoch, ..COMMIT }), Ok(()));
            }
            if restarts {
                leader.restart();
            }

            let marker = Marker { coordinator_epoch: 1, ..COMMIT };
            assert_eq!(leader.end(marker), Err("TRANSACTION_COORDINATOR_FENCED"));
            let state = leader.assert_settled(3, &[]);
            assert_eq!(state.producers, [Producer { id: 7, epoch: 0, coordinator_epoch: 2 }]);
            assert_eq!(leader.end(Marker { coordinator_epoch: 2, ..COMMIT }), Ok(()));
        });
    }
}

#[test]
fn a_marker_for_an_unknown_producer_creates_its_state() {
    for marker in [ABORT, Marker { version: 2, ..COMMIT }] {
        with_leader(|leader| {
            assert_eq!(
                leader.end(Marker { producer_id: 9, epoch: 4, coordinator_epoch: 3, ..marker }),
                Ok(())
            );
            let state = leader.assert_settled(1, &[]);
            assert_eq!(state.producers, [Producer { id: 9, epoch: 4, coordinator_epoch: 3 }]);
        });
    }
}

#[test]
fn after_an_epoch_bump_data_needs_the_new_epoch_and_sequence_zero() {
    with_leader(|leader| {
        assert_eq!(leader.produce(Data { epoch: 5, ..DATA }), Ok(()));
        assert_eq!(leader.end(Marker { epoch: 6, version: 2, ..COMMIT }), Ok(()));

        assert_eq!(leader.produce(Data { epoch: 5, sequence: 1, ..DATA }), Err("INVALID_PRODUCER_EPOCH"));
        let batch = Data { epoch: 6, sequence: 3, ..DATA };
        assert_eq!(leader.produce(batch), Err("OUT_OF_ORDER_SEQUENCE_NUMBER"));
        assert_eq!(leader.produce(Data { epoch: 6, sequence: 0, ..DATA }), Ok(()));

        leader.assert_ends_with_open(2);
    });
}

#[test]
fn an_abort_that_bumps_the_epoch_before_version_2_resets_the_sequence_too() {
    with_leader(|leader| {
        assert_eq!(leader.produce(DATA), Ok(()));
        assert_eq!(leader.end(Marker { epoch: 1, ..ABORT }), Ok(()));
        assert_eq!(harness::producers(&leader.log)[0].last_batch, None);
        let state = leader.assert_settled(2, &[FIRST_ABORT]);
        assert_eq!(state.producers, [Producer { id: 7, epoch: 1, coordinator_epoch: 0 }]);

        assert_eq!(
            leader.produce(Data { epoch: 0, sequence: 1, ..IDEMPOTENT }),
            Err("INVALID_PRODUCER_EPOCH")
        );
        for (epoch, sequence) in [(1, 1), (1, 2), (2, 2)] {
            let batch = Data { epoch, sequence, ..IDEMPOTENT };
            assert_eq!(leader.produce(batch), Err("OUT_OF_ORDER_SEQUENCE_NUMBER"), "epoch {epoch}");
        }

        assert_eq!(leader.produce(Data { epoch: 1, ..IDEMPOTENT }), Ok(()));
    });
}

#[test]
fn a_version_2_marker_may_repeat_the_max_epoch() {
    with_leader(|leader| {
        assert_eq!(leader.produce(Data { epoch: i16::MAX, ..DATA }), Ok(()));
        assert_eq!(leader.end(Marker { epoch: i16::MAX, version: 2, ..ABORT }), Ok(()));
        leader.assert_settled(2, &[FIRST_ABORT]);
    });
}

#[test]
fn the_producer_epoch_is_checked_before_the_coordinator_epoch() {
    with_leader(|leader| {
        assert_eq!(leader.produce(Data { epoch: 5, ..DATA }), Ok(()));
        assert_eq!(leader.end(Marker { epoch: 5, coordinator_epoch: 4, ..COMMIT }), Ok(()));

        let marker = Marker { epoch: 3, coordinator_epoch: 2, ..ABORT };
        assert_eq!(leader.end(marker), Err("INVALID_PRODUCER_EPOCH"));
        let marker = Marker { epoch: 5, coordinator_epoch: 2, ..ABORT };
        assert_eq!(leader.end(marker), Err("TRANSACTION_COORDINATOR_FENCED"));
    });
}

#[test]
fn a_pending_abort_at_the_max_epoch_ends_the_transaction_and_can_be_retried() {
    // The next producer id, and the client's transaction version.
    let version_2_tags = vec![(1, 77i64.to_be_bytes().to_vec()), (2, 2i16.to_be_bytes().to_vec())];
    for (version, tags) in [(0, vec![]), (2, version_2_tags)] {
        with_leader(|leader| {
            assert_eq!(leader.produce(Data { epoch: i16::MAX - 1, ..DATA }), Ok(()));
            assert_eq!(leader.end(pending_abort(DATA.producer_id, i16::MAX, tags.clone())), Ok(()));
            leader.assert_settled(2, &[FIRST_ABORT]);

            assert_eq!(leader.end(Marker { epoch: i16::MAX, version, ..ABORT }), Ok(()));
            leader.assert_settled(3, &[FIRST_ABORT]);
        });
    }
}

#[test]
fn a_delayed_abort_of_an_earlier_epoch_leaves_the_next_transaction_open() {
    with_leader(|leader| {
        assert_eq!(leader.produce(Data { epoch: 3, records: 4, ..DATA }), Ok(()));
        assert_eq!(leader.end(Marker { epoch: 4, version: 2, ..COMMIT }), Ok(()));
        assert_eq!(leader.produce(Data { epoch: 4, sequence: 0, ..DATA }), Ok(()));
        assert!(leader.assert_ends_with_open(5).aborted.is_empty());

        assert_eq!(leader.end(Marker { epoch: 3, version: 2, ..ABORT }), Err("INVALID_PRODUCER_EPOCH"));
        assert!(leader.assert_ends_with_open(5).aborted.is_empty());

        assert_eq!(leader.end(Marker { epoch: 5, version: 2, ..COMMIT }), Ok(()));
        leader.assert_settled(7, &[]);
    });
}

#[test]
fn a_marker_retried_across_a_restart_keeps_the_outcome() {
    for (outcome, aborted) in [(COMMIT, &[][..]), (ABORT, &[FIRST_ABORT])] {
        with_leader(|leader| {
            let marker = Marker { epoch: 5, version: 2, ..outcome };
            assert_eq!(leader.produce(Data { epoch: 4, ..DATA }), Ok(()));
            assert_eq!(leader.end(marker), Ok(()));
            leader.assert_settled(2, aborted);

            // The retry adds no index entry, before or after it is replicated.
            assert_eq!(leader.end(marker), Ok(()));
            let state = leader.replicate_to(2);
            assert_eq!((state.stable, state.end), (2, 3));
            assert_eq!(state.aborted, aborted);
            leader.assert_settled(3, aborted);

            leader.restart();
            assert_eq!(leader.end(Marker { coordinator_epoch: 1, ..marker }), Ok(()));
            leader.assert_settled(4, aborted);
        });
    }
}

#[test]
fn markers_without_a_transaction_add_no_index_entries() {
    with_leader(|leader| {
        assert_eq!(leader.end(Marker { producer_id: 1, ..ABORT }), Ok(()));
        assert_eq!(leader.end(Marker { producer_id: 2, ..COMMIT }), Ok(()));
        leader.assert_settled(2, &[]);

        assert_eq!(leader.produce(Data { producer_id: 3, ..DATA }), Ok(()));
        assert_eq!(leader.end(Marker { producer_id: 3, ..ABORT }), Ok(()));
        leader.assert_settled(4, &[Abort { producer: 3, first: 2, marker: 3, stable: 4 }]);
        assert_eq!(
            leader.index_hex(),
            "00000000000000000003000000000000000200000000000000030000000000000004"
        );
    });

    with_leader(|leader| {
        let markers: Vec<_> = (0..100_000).map(|n| Marker { producer_id: 7 + n, ..ABORT }).collect();
        assert_eq!(leader.end_all(&markers), Ok(()));
        leader.assert_settled(100_000, &[]);
        assert_eq!(leader.index_hex(), "");
    });
}

#[test]
fn an_empty_list_of_markers_does_nothing() {
    let lead = |_: &TopicPartition| -> Result<LedLog, MarkerError> { panic!("an unexpected lookup") };
    assert!(end_transactions(&[], NOW, lead, |_, _| {}).is_empty());
    let appended = memory().0.open(&config()).append_markers(&[], 0, NOW).expect("an answer");
    assert!(appended.results.is_empty());
    assert!(appended.ticket.is_none());
}
