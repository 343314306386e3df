import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;

/**
 * Counts the first words of the topic "input", through a repartition topic and a RocksDB store, and writes each new
 * count to "output" as "WORD COUNT". The arguments are PROPERTY=VALUE.
 */
public final class WordCount {
    private WordCount() {}

    public static void main(String[] arguments) {
        var properties = new Properties();
        properties.put(StreamsConfig.DEFAULT_KEY_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
        properties.put(StreamsConfig.DEFAULT_VALUE_SERDE_CLASS_CONFIG, Serdes.StringSerde.class);
        // Without a cache, every count is written.
        properties.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, 0);
        for (String argument : arguments) {
            String[] pair = argument.split("=", 2);
            properties.put(pair[0], pair[1]);
        }
        var builder = new StreamsBuilder();
        builder.<String, String>stream("input")
            .groupBy((key, line) -> line.split(" ")[0])
            .count()
            .toStream()
            .mapValues((word, count) -> word + " " + count)
            .to("output");
        new KafkaStreams(builder.build(), properties).start();
    }
}
