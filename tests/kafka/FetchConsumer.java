package org.apache.kafka.clients.consumer.internals;

import java.io.IOException;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Set;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.common.IsolationLevel;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.message.FetchResponseData.PartitionData;
import org.apache.kafka.common.metrics.Metrics;
import org.apache.kafka.common.record.internal.FileRecords;
import org.apache.kafka.common.record.internal.MemoryRecords;
import org.apache.kafka.common.serialization.ByteBufferDeserializer;
import org.apache.kafka.common.utils.internals.BufferSupplier;
import org.apache.kafka.common.utils.internals.LogContext;
import org.apache.kafka.storage.internals.log.FetchDataInfo;
import org.slf4j.Logger;

/**
 * Reads the records of a log's fetches as Kafka's consumer does, with its default CRC check and polls of 500 records.
 * One read into a reused buffer stands for the network. No key or value is copied, and no metric is recorded.
 *
 * <p>The class is in Kafka's package because {@link CompletedFetch} is not public API.
 */
final class FetchConsumer {
    static final int FETCH_BYTES = 1 << 20;
    private static final int POLL_RECORDS = 500;
    private static final FetchConfig COMMITTED = config(IsolationLevel.READ_COMMITTED);
    private static final FetchConfig UNCOMMITTED = config(IsolationLevel.READ_UNCOMMITTED);

    private final LogContext context = new LogContext();
    private final Logger logger = context.logger(CompletedFetch.class);
    private final SubscriptionState subscriptions = new SubscriptionState(context, AutoOffsetResetStrategy.NONE);
    private final TopicPartition partition = new TopicPartition("input", 0);
    private final BufferSupplier buffers = BufferSupplier.create();
    private final ByteBuffer response = ByteBuffer.allocate(FETCH_BYTES);
    private final Deserializers<ByteBuffer, ByteBuffer> deserializers =
        new Deserializers<>(new ByteBufferDeserializer(), new ByteBufferDeserializer(), new Metrics());
    private final FetchMetricsAggregator noMetrics = new FetchMetricsAggregator(null, Set.of()) {
        @Override
        void record(TopicPartition partition, int bytes, int records) {}
    };

    /** The sum of the digests of all records so far, as `digest` in the benchmarks' shape.rs defines them. */
    long digest;

    /** Reads the committed records of a fetch from this offset. Returns the offset of the next fetch. */
    long readCommitted(FetchDataInfo fetched, long offset) throws IOException {
        CompletedFetch fetch = receive(fetched, offset);
        int polled;
        do {
            polled = poll(fetch, COMMITTED, POLL_RECORDS);
        } while (polled == POLL_RECORDS);
        fetch.drain();
        return fetch.nextFetchOffset();
    }

    /** Reads only the first record, whether it is committed or not. */
    void readFirst(FetchDataInfo fetched, long offset) throws IOException {
        CompletedFetch fetch = receive(fetched, offset);
        poll(fetch, UNCOMMITTED, 1);
        fetch.drain();
    }

    private CompletedFetch receive(FetchDataInfo fetched, long offset) throws IOException {
        response.clear().limit(fetched.records.sizeInBytes());
        ((FileRecords) fetched.records).readInto(response, 0);

        PartitionData data = new PartitionData();
        data.setRecords(MemoryRecords.readableRecords(response));
        data.setAbortedTransactions(fetched.abortedTransactions.orElse(null));
        return new CompletedFetch(logger, subscriptions, buffers, partition, data, noMetrics, offset);
    }

    private int poll(CompletedFetch fetch, FetchConfig config, int recordsMax) {
        List<ConsumerRecord<ByteBuffer, ByteBuffer>> records = fetch.fetchRecords(config, deserializers, recordsMax);
        for (ConsumerRecord<ByteBuffer, ByteBuffer> record : records) {
            ByteBuffer value = record.value();
            digest += record.offset() + record.key().remaining() + value.get(value.position() + 10);
        }
        return records.size();
    }

    /** The consumer's default settings. */
    private static FetchConfig config(IsolationLevel isolation) {
        boolean checksCrcs = true;
        return new FetchConfig(1, 50 << 20, 500, FETCH_BYTES, POLL_RECORDS, checksCrcs, "", isolation);
    }
}
