import java.io.IOException;
import java.io.Reader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Properties;
import java.util.TreeMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Kafka's producer and consumer with their default retries, as the oracle of the live commands.
 *
 * <p>The arguments are the bootstrap servers, a properties file, and an action on a topic with one partition:
 *
 * <ul>
 *   <li>{@code put TOPIC FROM TO} writes a range of keys.
 *   <li>{@code purge TOPIC FROM TO} deletes them, and waits until the cleaner has removed the tombstones.
 *   <li>{@code check TOPIC SECONDS OFFSET} prints which attempts succeed in that time, and the topic's latest values.
 * </ul>
 */
public final class OracleClient {
    private static final String ID = "oracle";
    private static final TopicPartition SCRATCH = new TopicPartition("scratch", 0);
    private static final int PURGE_ROUNDS_MAX = 200;

    private final Properties common = new Properties();

    private OracleClient(String bootstrap, Path properties) throws IOException {
        try (Reader reader = Files.newBufferedReader(properties)) {
            common.load(reader);
        }
        common.put("bootstrap.servers", bootstrap);
    }

    public static void main(String[] args) throws Exception {
        OracleClient client = new OracleClient(args[0], Path.of(args[1]));
        String topic = args[3];
        int first = Integer.parseInt(args[4]);
        int second = Integer.parseInt(args[5]);
        switch (args[2]) {
            case "put" -> client.put(topic, first, second);
            case "purge" -> client.purge(topic, first, second);
            case "check" -> client.check(topic, first, second);
            default -> throw new IllegalArgumentException("unknown action " + args[2]);
        }
        // An attempt that has timed out is still retrying.
        System.exit(0);
    }

    private void put(String topic, int from, int to) {
        // A new partition may reject the first batch and accept the second, after which the first is out of sequence.
        try (KafkaProducer<String, String> producer = producer(Map.of("max.in.flight.requests.per.connection", "1"))) {
            for (int key = from; key < to; key++) {
                producer.send(new ProducerRecord<>(topic, "k" + key, "%0200d".formatted(key)));
            }
        }
    }

    private void purge(String topic, int from, int to) throws Exception {
        try (KafkaProducer<String, String> producer = producer(Map.of())) {
            for (int key = from; key < to; key++) {
                producer.send(new ProducerRecord<>(topic, "k" + key, null));
            }
            for (int round = 0; round < PURGE_ROUNDS_MAX; round++) {
                // Only a new record rolls the segment, and gives the cleaner a reason to run.
                producer.send(new ProducerRecord<>(topic, "round", Integer.toString(round))).get();
                Thread.sleep(150);
                if (!read(topic).containsValue(null)) {
                    return;
                }
            }
        }
        throw new TimeoutException("the tombstones were not removed");
    }

    private void check(String topic, int seconds, int offset) throws Exception {
        ExecutorService threads = Executors.newCachedThreadPool();
        Future<Map<String, String>> values = threads.submit(() -> read(topic));
        Map<String, Future<?>> attempts = Map.of(
                "transaction", threads.submit(this::transact),
                "commit", threads.submit(() -> commit(offset)),
                "topic", values,
                "transaction-log", threads.submit(() -> read("__transaction_state")),
                "offsets-log", threads.submit(() -> read("__consumer_offsets")));
        threads.shutdown();
        threads.awaitTermination(seconds, TimeUnit.SECONDS);
        for (Map.Entry<String, Future<?>> attempt : attempts.entrySet()) {
            try {
                attempt.getValue().get(0, TimeUnit.SECONDS);
                System.out.println("succeeded " + attempt.getKey());
                if (attempt.getValue() == values) {
                    values.get().forEach(OracleClient::printValue);
                }
            } catch (ExecutionException | TimeoutException error) {
                System.out.println("failed " + attempt.getKey() + ": " + error);
            }
        }
    }

    private static void printValue(String key, String value) {
        if (value != null) {
            System.out.println("key " + key + "=" + value);
        }
    }

    private void transact() {
        try (KafkaProducer<String, String> producer = producer(Map.of("transactional.id", ID))) {
            producer.initTransactions();
            producer.beginTransaction();
            producer.send(new ProducerRecord<>(SCRATCH.topic(), "key", "value"));
            producer.commitTransaction();
        }
    }

    private void commit(int offset) {
        try (KafkaConsumer<String, String> consumer = consumer(Map.of("group.id", ID, "enable.auto.commit", "false"))) {
            consumer.commitSync(Map.of(SCRATCH, new OffsetAndMetadata(offset)));
        }
    }

    /** Returns the last value of each key, which is null for a tombstone. */
    private Map<String, String> read(String topic) {
        TopicPartition partition = new TopicPartition(topic, 0);
        Map<String, String> values = new TreeMap<>();
        try (KafkaConsumer<String, String> consumer = consumer(Map.of("auto.offset.reset", "earliest"))) {
            consumer.assign(List.of(partition));
            long end = consumer.endOffsets(List.of(partition)).get(partition);
            while (consumer.position(partition) < end) {
                for (ConsumerRecord<String, String> record : consumer.poll(Duration.ofMillis(100))) {
                    values.put(record.key(), record.value());
                }
            }
        }
        return values;
    }

    private KafkaProducer<String, String> producer(Map<String, String> settings) {
        return new KafkaProducer<>(with(settings), new StringSerializer(), new StringSerializer());
    }

    private KafkaConsumer<String, String> consumer(Map<String, String> settings) {
        return new KafkaConsumer<>(with(settings), new StringDeserializer(), new StringDeserializer());
    }

    private Properties with(Map<String, String> settings) {
        Properties all = new Properties();
        all.putAll(common);
        all.putAll(settings);
        return all;
    }
}
