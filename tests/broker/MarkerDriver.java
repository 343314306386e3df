import java.io.BufferedReader;
import java.io.DataInputStream;
import java.io.DataOutputStream;
import java.io.InputStreamReader;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.ByteBufferAccessor;
import org.apache.kafka.common.protocol.Errors;
import org.apache.kafka.common.requests.RequestHeader;
import org.apache.kafka.common.requests.ResponseHeader;
import org.apache.kafka.common.requests.TransactionResult;
import org.apache.kafka.common.requests.WriteTxnMarkersRequest;
import org.apache.kafka.common.requests.WriteTxnMarkersRequest.TxnMarkerEntry;
import org.apache.kafka.common.requests.WriteTxnMarkersResponse;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Makes a broker write markers as fast as it can, and counts them.
 *
 * <pre>
 * MarkerDriver BOOTSTRAP PRODUCERS PARTITIONS
 * </pre>
 *
 * Each transaction has a record of one byte on every partition and is committed. A line "WORK MILLISECONDS" on stdin is
 * answered by a line "MARKERS NANOSECONDS" on stdout; the end of stdin is the end.
 *
 * <ul>
 * <li>{@code transactions}: every producer commits one after the other; the time is that of everything
 * <li>{@code commits}: all producers have a transaction open and commit at once; the time is that from the first call until
 *     consumers of committed records could read everything, without that of the opening
 * <li>{@code requests}: no transactions, but the request by which a coordinator has markers written, for so many producers
 *     at once, the next one when it is answered
 * </ul>
 *
 * The driver fails if the logs have not grown by exactly the records and markers that it counted.
 */
public final class MarkerDriver {
    private static final String TOPIC = "markers";
    private static final long WAIT_LIMIT_NANOS = 60_000_000_000L;
    /** Ids that no producer of this broker gets. */
    private static final long FOREIGN_ID = 1L << 40;

    private final List<TopicPartition> partitions;
    private final List<KafkaProducer<byte[], byte[]>> producers = new ArrayList<>();
    private final KafkaConsumer<byte[], byte[]> consumer;
    private final ExecutorService threads;
    private final String[] address;
    /** Records and markers that must be in the logs. */
    private long expected;

    private MarkerDriver(String bootstrap, int producers, int partitions) throws Exception {
        this.address = bootstrap.split(":");
        this.partitions = IntStream.range(0, partitions).mapToObj(n -> new TopicPartition(TOPIC, n)).toList();
        this.threads = Executors.newFixedThreadPool(producers);
        try (var admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            admin.createTopics(List.of(new NewTopic(TOPIC, partitions, (short) 1))).all().get();
        }
        for (int n = 0; n < producers; n++) {
            // A transaction's records leave by one request, when it is flushed. Retries are immediate.
            var producer = new KafkaProducer<>(
                Map.of("bootstrap.servers", bootstrap, "transactional.id", "markers-" + n,
                    "linger.ms", 1000, "retry.backoff.ms", 1),
                new ByteArraySerializer(), new ByteArraySerializer());
            producer.initTransactions();
            this.producers.add(producer);
        }
        var bytes = new ByteArrayDeserializer();
        this.consumer = new KafkaConsumer<>(
            Map.of("bootstrap.servers", bootstrap, "isolation.level", "read_committed"), bytes, bytes);
    }

    public static void main(String[] arguments) throws Exception {
        var driver = new MarkerDriver(
            arguments[0], Integer.parseInt(arguments[1]), Integer.parseInt(arguments[2]));
        var lines = new BufferedReader(new InputStreamReader(System.in));
        for (var line = lines.readLine(); line != null; line = lines.readLine()) {
            var words = line.split(" ");
            long nanos = Long.parseLong(words[1]) * 1_000_000;
            long[] counted = switch (words[0]) {
                case "transactions" -> driver.transactions(nanos);
                case "commits" -> driver.commits(nanos);
                case "requests" -> driver.requests(nanos);
                default -> throw new IllegalArgumentException("no such work: " + words[0]);
            };
            System.out.println(counted[0] + " " + counted[1]);
        }
        // Clients are left open, and their threads.
        System.exit(0);
    }

    private long[] transactions(long nanos) throws Exception {
        long started = System.nanoTime();
        long transactions = all(producer -> {
            long done = 0;
            for (; System.nanoTime() - started < nanos; done++) {
                open(producer);
                producer.commitTransaction();
            }
            return done;
        });
        long markers = transactions * partitions.size();
        settle(2 * markers);
        return new long[] {markers, System.nanoTime() - started};
    }

    private long[] commits(long nanos) throws Exception {
        long markers = 0;
        long taken = 0;
        while (taken < nanos) {
            all(producer -> {
                open(producer);
                producer.flush();
                return 0;
            });
            long started = System.nanoTime();
            all(producer -> {
                producer.commitTransaction();
                return 0;
            });
            long written = (long) producers.size() * partitions.size();
            settle(2 * written);
            taken += System.nanoTime() - started;
            markers += written;
        }
        return new long[] {markers, taken};
    }

    private long[] requests(long nanos) throws Exception {
        var entries = new ArrayList<TxnMarkerEntry>();
        for (int n = 0; n < producers.size(); n++) {
            entries.add(new TxnMarkerEntry(
                FOREIGN_ID + n, (short) 0, 0, TransactionResult.COMMIT, partitions, (short) 0));
        }
        short version = ApiKeys.WRITE_TXN_MARKERS.latestVersion();
        var header = new RequestHeader(ApiKeys.WRITE_TXN_MARKERS, version, "markers", 0);
        var request = new WriteTxnMarkersRequest.Builder(entries).build(version).serializeWithHeader(header);
        var bytes = new byte[request.remaining()];
        request.get(bytes);
        long markers = 0;
        long taken;
        try (var socket = new Socket(address[0], Integer.parseInt(address[1]))) {
            socket.setTcpNoDelay(true);
            var in = new DataInputStream(socket.getInputStream());
            var out = new DataOutputStream(socket.getOutputStream());
            long started = System.nanoTime();
            do {
                out.writeInt(bytes.length);
                out.write(bytes);
                var answer = new ByteBufferAccessor(ByteBuffer.wrap(in.readNBytes(in.readInt())));
                ResponseHeader.parse(answer.buffer(), header.apiKey().responseHeaderVersion(version));
                var errors = WriteTxnMarkersResponse.parse(answer, version).errorCounts();
                int written = producers.size() * partitions.size();
                if (!errors.equals(Map.of(Errors.NONE, written))) {
                    throw new IllegalStateException("markers were refused: " + errors);
                }
                markers += written;
                taken = System.nanoTime() - started;
            } while (taken < nanos);
        }
        settle(markers);
        return new long[] {markers, taken};
    }

    private interface Work {
        long run(KafkaProducer<byte[], byte[]> producer) throws Exception;
    }

    /** Runs the work for each producer in its own thread, and sums the results. */
    private long all(Work work) throws Exception {
        var running = new ArrayList<Future<Long>>();
        for (var producer : producers) {
            running.add(threads.submit(() -> work.run(producer)));
        }
        long sum = 0;
        for (var one : running) {
            sum += one.get();
        }
        return sum;
    }

    private void open(KafkaProducer<byte[], byte[]> producer) {
        producer.beginTransaction();
        for (var partition : partitions) {
            producer.send(new ProducerRecord<>(partition.topic(), partition.partition(), null, new byte[1]));
        }
    }

    /** Waits until so many more records and markers are there, and no transaction is open. */
    private void settle(long more) {
        expected += more;
        long started = System.nanoTime();
        while (true) {
            long found = consumer.endOffsets(partitions).values().stream().mapToLong(end -> end).sum();
            if (found == expected) {
                return;
            }
            if (found > expected || System.nanoTime() - started > WAIT_LIMIT_NANOS) {
                throw new IllegalStateException("the logs have " + found + " entries instead of " + expected);
            }
        }
    }
}
