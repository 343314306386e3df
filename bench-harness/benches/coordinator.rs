//! The state machine's cost per transaction (three records, one partition), compared with a simpler encoder. The
//! `coordinator` scenario includes the log.

use std::hint::black_box;

use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use redrive::coordinator::{
    CoordinatorConfig, InitProducerId, InitProducerIdRequest, PartitionSet, Step, TransactionStateMachine,
    TransactionVersion, TransitMetadata,
};
use redrive::transaction_log::ValueVersion;
use redrive::types::ProducerId;

/// More than fit into the caches of a core.
const IDS: i64 = 100_000;

const SERVER: TransactionVersion = TransactionVersion::V2;

fn transit(step: Step) -> TransitMetadata {
    let Step::Append(transit) = step else { panic!("no record") };
    transit
}

fn initialised(producer_id: i64) -> TransactionStateMachine {
    let request = InitProducerIdRequest::new(60_000);
    let request = InitProducerId::new(b"x", &request, &CoordinatorConfig::default()).expect("a request");
    let mut transaction = TransactionStateMachine::new(ProducerId(producer_id), &request, 1);
    let step = transaction.init_producer_id(&request, SERVER, None, 1).expect("a new id");
    let _ = transaction.complete(transit(step), 1).expect("its record");
    transaction
}

/// One transaction; `append` sees its records.
fn commit(
    transaction: &mut TransactionStateMachine,
    now_ms: i64,
    mut append: impl FnMut(&TransactionStateMachine),
) {
    let partitions: PartitionSet = [("orders", 3)].into_iter().collect();
    let added = transaction.add_partitions(transaction.producer(), &partitions, SERVER, now_ms);
    let added = transit(added.expect("an idle id"));
    append(added.target());
    let _ = transaction.complete(added, now_ms).expect("its record");
    // The id of the next producer, for one commit in 32,767.
    let fresh = Some(ProducerId(transaction.producer().producer_id.0 + IDS));
    let ended = transaction.end(transaction.producer(), true, SERVER, fresh, now_ms);
    let ended = transit(ended.expect("an open transaction"));
    append(ended.target());
    let ended = transaction.complete(ended, now_ms).expect("its record");
    let completion = ended.completion.expect("a decision");
    black_box(completion.marker(0));
    transaction.remove_partitions(&partitions).expect("a decision");
    let completed = completion.transit(transaction).expect("no marker missing");
    append(completed.target());
    let _ = transaction.complete(completed, now_ms).expect("its record");
}

fn transactions(c: &mut Criterion) {
    let mut ids: Vec<TransactionStateMachine> = (0..IDS).map(initialised).collect();
    let mut group = c.benchmark_group("coordinator");
    group.throughput(Throughput::Elements(3 * IDS as u64));
    group.bench_function("records", |b| {
        let mut value = Vec::new();
        b.iter(|| {
            for transaction in &mut ids {
                commit(transaction, 2, |record| {
                    value.clear();
                    record.encode(ValueVersion::V1, &mut value).expect("a value");
                    black_box(&value);
                });
            }
        });
    });
    group.bench_function("records, through metadata", |b| {
        let mut value = Vec::new();
        b.iter(|| {
            for transaction in &mut ids {
                commit(transaction, 2, |record| {
                    value.clear();
                    record
                        .to_metadata(ValueVersion::V1)
                        .encode(ValueVersion::V1, &mut value)
                        .expect("a value");
                    black_box(&value);
                });
            }
        });
    });
    group.finish();
}

criterion_group!(benches, transactions);
criterion_main!(benches);
