//! The specialized writer of a coordinator's batches.

use redrive::batch::{BatchBuilder, NewRecord};
use redrive::internals::CoordinatorBatches;
use redrive::log::LogConfig;
use redrive::types::Offset;
use redrive_tests::logs::{BatchSpec, Rng};

use super::support::*;

#[test]
fn coordinator_batches_match_those_of_the_general_and_the_independent_writer() {
    let mut rng = Rng::new(7);
    let mut batches = CoordinatorBatches::new(Offset(0), 0);
    for round in 0..50i64 {
        let first = round * 1000;
        let epoch = round as i32 - 1;
        batches.restart(Offset(first), epoch);
        let mut expected = vec![];
        for n in 0..rng.below(30) as i64 {
            // The varint of a length grows by a byte at 64 and at 8,192.
            let size = |rng: &mut Rng| *rng.pick(&[0, 1, 2, 60, 63, 64, 65, 200, 8_191, 8_192, 20_000]);
            let key = vec![b'k'; size(&mut rng)];
            let value = vec![n as u8; size(&mut rng)];
            let value = (!rng.once_in(4)).then_some(value);
            let time = if rng.once_in(5) { -1 } else { rng.below(1 << 50) as i64 };
            let range = batches.push(time, &key, value.as_deref()).expect("fits");

            let mut builder = BatchBuilder::new(Offset(first + n));
            let record =
                NewRecord { timestamp: time, key: Some(&key), value: value.as_deref(), headers: &[] };
            builder.leader_epoch(epoch).push(&record).expect("fits");
            assert_eq!(batches.bytes()[range], builder.build().expect("built"));

            let spec = BatchSpec {
                partition_leader_epoch: epoch,
                base_timestamp: time,
                ..BatchSpec::single(first + n, key, value)
            };
            expected.extend(spec.encode());
        }

        assert!(batches.bytes() == expected);
        let config = LogConfig { segment_bytes: i32::MAX as u32, ..LogConfig::default() };
        scan(batches.bytes(), &config, first, epoch).expect("accepted by a follower");
    }
}

#[test]
fn a_batch_after_the_last_possible_offset_is_refused_and_leaves_no_bytes() {
    let mut batches = CoordinatorBatches::new(Offset(i64::MAX - 1), 0);
    batches.push(0, b"k", None).expect("the last offset");
    assert!(batches.push(0, b"k", None).is_err());
    assert_eq!(batches.bytes().len(), BatchSpec::single(0, b"k".to_vec(), None).encode().len());
}
