//! A log's decompression limit applies to every reader, and is never reported as corruption.

use std::num::NonZero;
use std::ops::ControlFlow;
use std::sync::Arc;

use redrive::Error;
use redrive::batch::{BatchBuilder, Compression, Limits, NewRecord};
use redrive::compaction::{Cleaner, CleanerConfig, CleaningRange};
use redrive::internals::{Election, StateManagerSteps};
use redrive::log::{LeaderRequest, ReadUpTo};
use redrive::producer_state::Isolation;
use redrive::transaction_log::TransactionState;
use redrive::types::Offset;

use crate::harness::NOW;
use crate::harness::broker::Broker;
use crate::harness::topic::{key_bytes, value, value_bytes};

/// Half the size of the test's only key.
const LOW_LIMIT: usize = 1000;

#[test]
fn a_batch_over_the_limit_is_unsupported_until_the_limit_is_raised() {
    let key = key_bytes(&"a".repeat(2000));
    let bytes = value_bytes(&value(TransactionState::Empty, &[]));

    for codec in Compression::ALL.into_iter().skip(1) {
        let broker = Broker::new(1);
        let log = &broker.logs[0];
        let states = broker.coordinator.states();
        let mut batch = BatchBuilder::new(Offset(0));
        batch
            .compression(codec)
            .push(&NewRecord { timestamp: NOW, key: Some(&key), value: Some(&bytes), headers: &[] })
            .unwrap();
        let append = || log.append_as_leader(&mut batch.build().unwrap(), &LeaderRequest::new(0, NOW));
        append().unwrap();
        log.roll(NOW).unwrap();
        broker.replicate(0);

        let elect = |epoch| {
            states.become_leader(Election::new(Arc::clone(log), epoch, NonZero::<u32>::MIN)?)?;
            states.next_load(NOW).unwrap().run().map(drop)
        };
        let range = CleaningRange { first_dirty_offset: Offset(0), first_uncleanable_offset: Offset(1) };
        let mut cleaner = Cleaner::new(&CleanerConfig::default()).unwrap();

        for (epoch, limit) in [(1, LOW_LIMIT), (3, usize::MAX)] {
            log.set_limits(Limits::default().with_decompressed_bytes_max(limit));
            let results = [
                // The first election reads only the appended records. After its failure, the second loads the log.
                elect(epoch),
                elect(epoch + 1),
                log.records(Offset(0), Isolation::ReadCommitted).next().map(drop),
                log.find_by_timestamp(0, ReadUpTo::LogEnd, &log.limits()).map(drop),
                cleaner.clean(log, range, NOW, &|_| ControlFlow::Continue(())).map(drop),
            ];
            for (reader, result) in results.into_iter().enumerate() {
                match (limit, result) {
                    (LOW_LIMIT, Err(Error::Unsupported { reason, .. })) => {
                        assert!(reason.contains("max.decompressed.message.bytes"), "{reason}")
                    }
                    (usize::MAX, Ok(())) => {}
                    other => panic!("{codec}, reader {reader}: {other:?}"),
                }
            }

            let rejection = append().err().and_then(|error| error.error_name());
            assert_eq!(rejection, (limit == LOW_LIMIT).then_some("MESSAGE_TOO_LARGE"));
        }
    }
}
