//! A broker resigns and is elected again during a load. Kafka 4's group coordinator then answers before it has loaded.

use std::error::Error;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Waker};
use std::thread;
use std::time::Duration;

use redrive::coordinator::CoordinatorError;
use redrive::internals::StateManagerSteps;
use redrive::offsets_log::{CONSUMER_OFFSETS_TOPIC, OffsetCommit, OffsetKey};
use redrive::store::{FetchedOffset, Store, TopicConfig, block_on};
use redrive::testing::CrashStorage;
use redrive::transaction_log::TransactionState::{CompleteAbort, Ongoing};
use redrive::types::{Offset, TopicPartition};
use redrive_tests::harness::hooked::hooked;
use redrive_tests::logs::BatchSpec;

use crate::harness::NOW;
use crate::harness::topic::ManagerFixture;

#[test]
fn the_first_load_does_not_activate_the_second_transaction_coordinator() {
    let fixture = ManagerFixture::new();
    fixture.write(0, Ongoing, &[0]);
    let first = fixture.start_load(0, 1);
    fixture.manager.resign(0, Some(2));
    fixture.write(0, CompleteAbort, &[]);
    assert!(fixture.manager.become_leader(fixture.election(0, 3)).expect("a partition of the topic"));

    assert!(first.run().expect("no error").is_none());
    assert_eq!(fixture.error(0), Some(CoordinatorError::CoordinatorLoadInProgress));
    let second = fixture.manager.next_load(NOW).expect("a second load");
    let shard = second.run().expect("no error").expect("a served partition");
    assert_eq!(fixture.state(&shard, 0), Some(CompleteAbort));
}

/// A batch in which the group `billing` commits a position in `orders-0`.
fn commit(log_offset: i64, partition_leader_epoch: i32, position: i64) -> Vec<u8> {
    let mut key = Vec::new();
    OffsetKey { group: b"billing", topic: b"orders", partition: 0 }.encode(&mut key).expect("a short key");
    let mut value = Vec::new();
    OffsetCommit::new(position, NOW).encode(&mut value).expect("a short value");
    BatchSpec { partition_leader_epoch, ..BatchSpec::single(log_offset, key, Some(value)) }.encode()
}

#[test]
fn the_first_answer_of_the_second_group_coordinator_has_the_latest_offset() -> Result<(), Box<dyn Error>> {
    // Once it has the channels, the hook stops the next background thread that opens a file of the partition.
    let stall = Arc::new(Mutex::new(None::<(mpsc::Sender<()>, mpsc::Receiver<()>)>));
    let hook = {
        let stall = Arc::clone(&stall);
        let test_thread = thread::current().id();
        move |call, path: &Path| {
            if call == "open"
                && path.starts_with("/data/__consumer_offsets-0")
                && thread::current().id() != test_thread
            {
                let channels = stall.lock().expect("no panic").take();
                if let Some((reached, released)) = channels {
                    reached.send(()).expect("a waiting test");
                    released.recv().expect_err("a release by dropping the sender");
                }
            }
            Ok(())
        }
    };

    let storage = hooked(Arc::new(CrashStorage::new(0)), hook);
    let store = Store::options().storage(storage).replicated().open("/data")?;
    let broker = store.broker();
    let partition = store.topic(CONSUMER_OFFSETS_TOPIC, TopicConfig::consumer_offsets(1))?.partition(0)?;
    let orders = [TopicPartition::new("orders", 0)];
    let require_stable = true;
    let fetch = || broker.fetch_offsets("billing", Some(&orders), require_stable);

    partition.append_as_follower(&[commit(0, 0, 10), commit(1, 0, 20)].concat())?;
    partition.set_high_watermark(Offset(2))?;
    partition.become_leader(1)?;
    block_on(fetch())?;
    partition.become_follower()?;

    let (reached, is_loading) = mpsc::channel();
    let (release, released) = mpsc::channel();
    *stall.lock().expect("no panic") = Some((reached, released));

    // The truncation discards the warm state, so the election needs a load.
    partition.truncate_to(Offset(1))?;
    partition.become_leader(2)?;
    is_loading.recv_timeout(Duration::from_secs(60))?;

    // While that load is stalled, another leader commits position 30, and this broker is elected again.
    partition.become_follower()?;
    partition.append_as_follower(&commit(1, 3, 30))?;
    partition.set_high_watermark(Offset(2))?;
    partition.become_leader(4)?;

    let mut answer = pin!(fetch());
    assert!(answer.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    drop(release);
    let fetched = block_on(answer)?;
    assert!(matches!(&fetched[0].1, FetchedOffset::Committed(commit) if commit.offset == 30), "{fetched:?}");
    Ok(())
}
