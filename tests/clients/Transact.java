import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Runs a transaction for each line of standard input, which it writes to three partitions of "orders". It aborts if the
 * line starts with "abort", and prints "ended LINE". The arguments are the bootstrap servers and the transactional id.
 */
public final class Transact {
    private static final int PARTITIONS = 3;

    private Transact() {}

    public static void main(String[] arguments) throws IOException {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "transactional.id", arguments[1]);
        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.initTransactions();
            for (String line = input.readLine(); line != null; line = input.readLine()) {
                producer.beginTransaction();
                for (int partition = 0; partition < PARTITIONS; partition++) {
                    producer.send(new ProducerRecord<>("orders", partition, null, line));
                }
                producer.flush();
                if (line.startsWith("abort")) {
                    producer.abortTransaction();
                } else {
                    producer.commitTransaction();
                }
                System.out.println("ended " + line);
            }
        }
    }
}
