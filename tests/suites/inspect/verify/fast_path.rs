//! Verification gives the same report whether or not batches qualify for the fast path.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use redrive::inspect::verify::Verify;
use redrive::producer_state::ProducerStateManager;
use redrive::testing::MemoryStorage;
use redrive_tests::logs::BatchSpec;

/// Each step adds a batch; low numbers also add an irregularity or an entry in another file.
fn report(steps: &[u8], is_fast: bool) -> Vec<String> {
    let storage = MemoryStorage::new();
    let (mut log, mut index, mut times, mut epochs) = (vec![], vec![], vec![], vec!["0 0\n".to_owned()]);
    let (mut offset, mut epoch, mut time) = (0_i32, 0, 1000_i64);
    for &step in steps {
        match step {
            0 => offset += 3,
            1 => offset = (offset - 2).max(0),
            2 => epoch += 1,
            3 => epoch -= 1,
            4 => time -= 9,
            5 => epochs.push(format!("{} {offset}\n", epochs.len())),
            6..=8 => index.extend(
                [offset + 2 * i32::from(step == 7), log.len() as i32 + i32::from(step == 8)]
                    .map(i32::to_be_bytes)
                    .concat(),
            ),
            9 | 10 => times.extend([&time.to_be_bytes()[..], &offset.to_be_bytes()].concat()),
            11 => storage.write(
                format!("/d/t-0/{offset:020}.snapshot"),
                ProducerStateManager::new(1).snapshot().encode().unwrap(),
            ),
            _ => {}
        }
        let mut batch = BatchSpec::single(offset.into(), vec![1; 20], Some(vec![2; 20]));
        // A timestamp delta rules out the fast path and changes nothing else.
        let delta = i64::from(!is_fast);
        (batch.base_timestamp, batch.records[0].timestamp_delta) = (time - delta, delta);
        (batch.partition_leader_epoch, batch.max_timestamp) = (epoch, Some(time + i64::from(step == 12)));
        batch.crc_flip = (step == 13).into();
        log.extend(batch.encode());
        (offset, time) = (offset + 1, time + 1);
    }
    for (extension, bytes) in [("log", log), ("index", index), ("timeindex", times)] {
        storage.write(format!("/d/t-0/{:020}.{extension}", 0), bytes);
    }
    storage.write(
        "/d/t-0/leader-epoch-checkpoint",
        format!("0\n{}\n{}", epochs.len(), epochs.concat()).into_bytes(),
    );
    let report =
        Verify::open(Arc::new(storage), ["/d"]).unwrap().run(&AtomicBool::new(false), &mut |_| {}).unwrap();
    let findings = report
        .all_findings()
        .map(|one| format!("{:?}", (&one.path, one.position, one.offset, one.kind.name())));
    findings.chain([format!("{:?} {}", report.counts(), report.partitions[0].log_end_offset)]).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..Default::default() })]

    #[test]
    fn fast_and_slow_paths_give_the_same_report(steps in vec(0..90_u8, 1..120)) {
        prop_assert_eq!(report(&steps, true), report(&steps, false));
    }
}
