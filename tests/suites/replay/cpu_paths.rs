//! Every CPU path against the reference model, on intact and damaged logs that stay on the fast path for long runs.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use redrive::Error;
use redrive::replay::{CpuPath, Identity, IoChoice, PartitionMap};
use redrive::transaction_log::TransactionState;
use redrive_tests::logs::{
    BatchSpec, RecordSpec, SegmentFile, TopicPartitions, TransactionValue, encode_key, reseal,
};
use redrive_tests::scale::scaled;

use redrive_tests::harness::replay::{self as harness, ReferenceDir, Root};

use super::support::{HEADER_BYTES, WHOLE_LOG, assert_equals_reference, cpu_paths, threads};

const IDS: usize = 240;

/// Ids with shared prefixes, and lengths on both sides of each varint and block boundary.
fn id(number: usize) -> String {
    let width = [3, 20, 41, 41, 41, 59, 60, 64, 65, 128, 200][number % 11];
    if number.is_multiple_of(37) { format!("{number:ü>width$}") } else { format!("{number:x>width$}") }
}

/// Encoded values of both versions, mostly with a few topics and partitions.
fn value() -> impl Strategy<Value = Vec<u8>> {
    let version = prop_oneof![1 => Just(0_i16), 3 => Just(1)];
    let status = 0..6_i8;
    let topics_and_ids =
        prop_oneof![60 => (0..4_usize, 1..5), 1 => Just((40, 1)), 1 => Just((1, 200)), 1 => Just((9, 230))];
    let name_bytes = 1..30_usize;
    // Bit N says whether the value has tag N.
    let tag_bits = 0..8;

    (version, status, topics_and_ids, name_bytes, tag_bits).prop_map(
        |(version, status, (topics, ids), name_bytes, tag_bits)| {
            let topic = TopicPartitions {
                topic: vec![b't'; name_bytes],
                partition_ids: (0..ids).collect(),
                tags: Vec::new(),
            };
            let all_tags = [(0, vec![1; 8]), (1, vec![2; 8]), (2, vec![0, 2])].into_iter();
            let tags = all_tags.filter(|(tag, _)| version > 0 && tag_bits >> tag & 1 == 1).collect();
            let partitions = (status != TransactionState::Empty.code()).then(|| vec![topic; topics]);
            TransactionValue { version, status, partitions, tags, ..TransactionValue::default() }.encode()
        },
    )
}

#[derive(Clone, Debug)]
struct Batch {
    /// The number of unused offsets before it.
    gap: i64,
    /// The number of each record's [`id`], and its value.
    records: Vec<(usize, Option<Vec<u8>>)>,
}

fn batch() -> impl Strategy<Value = Batch> {
    let records = prop_oneof![
        80 => vec((0..IDS, prop::option::weighted(0.95, value())), 1),
        1 => vec((0..IDS, Just(None)), 2..90),
    ];
    (0..2_i64, records).prop_map(|(gap, records)| Batch { gap, records })
}

/// Three segments. The last is empty, so damage is never a torn tail.
fn encode(batches: &[Batch], damage: impl Fn(usize, &mut [u8])) -> Vec<SegmentFile> {
    let mut segments = vec![SegmentFile { base_offset: 0, bytes: Vec::new() }];
    let mut offset = 0;
    for (number, Batch { gap, records }) in batches.iter().enumerate() {
        let records = records.iter().zip(0..).map(|((number, value), delta)| {
            RecordSpec::new(delta, encode_key(0, id(*number).as_bytes()), value.clone())
        });
        let spec =
            BatchSpec { base_offset: offset + gap, records: records.collect(), ..BatchSpec::default() };
        offset = spec.last_offset() + 1;

        let mut bytes = spec.encode();
        damage(number, &mut bytes);
        segments.last_mut().unwrap().bytes.extend(bytes);
        if number == batches.len() / 4 || number + 1 == batches.len() {
            segments.push(SegmentFile { base_offset: offset, bytes: Vec::new() });
        }
    }
    segments
}

/// Lookups, filters and sorting agree with the plain iterator.
fn check_queries(map: &PartitionMap) {
    let mut all: Vec<_> = map.iter().map(Result::unwrap).collect();
    assert!(all.is_sorted_by_key(|entry| entry.offset()));
    all.sort_by_cached_key(|entry| entry.id().into_owned());
    assert_eq!(map.sorted().unwrap(), all);

    for id in (0..IDS).map(id) {
        let found = all.binary_search_by(|entry| (*entry.id()).cmp(&id)).ok();
        assert_eq!(map.get(&id).unwrap().as_ref(), found.map(|at| &all[at]), "{id}");
    }

    let open = map.select(&[TransactionState::Ongoing], |entry| entry.offset().0 % 2 == 0).unwrap();
    all.retain(|entry| entry.state() == TransactionState::Ongoing && entry.offset().0 % 2 == 0);
    assert!(open.range(0..usize::MAX).eq(all.iter().map(|entry| entry.as_ref())));
}

/// Asserts that every CPU path loads the log as the reference model does, or that both refuse it.
fn check(segments: &[SegmentFile], chunk_bytes: usize) {
    let expected = ReferenceDir::new().load(segments, WHOLE_LOG);
    let root = Root::of(segments);
    for cpu in cpu_paths() {
        let modes = [
            (IoChoice::Mmap, Identity::Exact),
            (IoChoice::Pread, Identity::Exact),
            (IoChoice::Mmap, Identity::Hash),
        ];
        for (io, identity) in modes {
            let what = format!("{cpu}, {io:?}, {identity:?}");
            let loaded =
                root.replay().cpu(cpu).io(io).identity(identity).chunk_bytes(chunk_bytes).run().unwrap();
            assert_eq!(loaded.cpu, cpu);
            match (&loaded.partitions[0].result, &expected) {
                (Ok((map, _)), Ok(expected)) => {
                    assert_equals_reference(&loaded.partitions[0], expected, &what);
                    check_queries(map);
                }
                (Err(Error::Corrupt(_)), Err(_)) => {}
                (found, expected) => {
                    panic!("{what}: {:?}, not {:?}", found.as_ref().err(), expected.as_ref().err())
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: scaled(12, 300),
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        max_shrink_iters: 100,
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_path_equals_the_reference_model(
        batches in vec(batch(), 2..700),
        chunk_bytes in prop_oneof![HEADER_BYTES..50_000_usize, Just(1 << 20)],
        damages in vec((any::<Index>(), any::<Index>(), 0..8_u8, any::<bool>()), 4),
    ) {
        check(&encode(&batches, |_, _| {}), chunk_bytes);
        for (batch, byte, bit, has_valid_crc) in damages {
            let damage = |number: usize, bytes: &mut [u8]| {
                if number == batch.index(batches.len()) {
                    bytes[HEADER_BYTES + byte.index(bytes.len() - HEADER_BYTES)] ^= 1_u8 << bit;
                    if has_valid_crc {
                        reseal(bytes);
                    }
                }
            };
            check(&encode(&batches, damage), chunk_bytes);
        }
    }
}

#[test]
fn an_unsupported_path_is_an_error() {
    let cpu = CpuPath::ALL.into_iter().find(|cpu| !cpu.is_supported()).unwrap();
    let error = Root::of(&encode(&[], |_, _| {})).replay().cpu(cpu).run().unwrap_err();
    assert!(matches!(&error, Error::Config { reason } if reason.contains(cpu.name())), "{error}");
}

#[test]
fn a_published_map_keeps_no_keys_and_sorts_alike_on_a_pool() {
    let value = Some(TransactionValue::default().encode());
    let mut batches: Vec<Batch> =
        (0..12_400).map(|id| Batch { gap: 0, records: vec![(id, value.clone())] }).collect();
    batches.push(Batch { gap: 0, records: (0..12_400).step_by(2).map(|id| (id, None)).collect() });
    let root = Root::of(&encode(&batches, |_, _| {}));

    for io in [IoChoice::Mmap, IoChoice::Pread] {
        let outcome = harness::run_one(&root.replay().io(io).threads(threads(2)));
        let map = outcome.map().unwrap();
        assert_eq!(map.len().unwrap(), 6_200);
        assert_eq!(map.tombstones().unwrap(), 6_200);
        assert!(map.bytes() <= 22 * 12_400, "{io:?}: {} bytes", map.bytes());
        rayon::ThreadPoolBuilder::new().num_threads(3).build().unwrap().install(|| check_queries(map));

        // The live tombstones are the last batch's records.
        let live = outcome.live_positions().unwrap();
        assert!(live[6_200..].iter().map(|position| position.index).eq(0..6_200));
        assert_eq!(outcome.live_positions().unwrap(), live);
    }
}
