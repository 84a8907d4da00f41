import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Grouped;

/** Counts the words in the topic `lines`. Arguments: brokers, instance name, state directory. */
public final class WordCount {
    public static void main(String[] arguments) {
        var config = new Properties();
        // The test reads the repartition topic.
        config.put("repartition.purge.interval.ms", 3_600_000L);
        config.put("application.id", "word-count");
        config.put("bootstrap.servers", arguments[0]);
        // A static member resumes after a restart without waiting for its session to expire.
        config.put("group.instance.id", arguments[1]);
        config.put("state.dir", arguments[2]);
        config.put("processing.guarantee", "exactly_once_v2");
        config.put("default.key.serde", Serdes.StringSerde.class);
        config.put("default.value.serde", Serdes.StringSerde.class);
        config.put("statestore.cache.max.bytes", 0);
        // Records are sent long before the commit, so a kill leaves an open transaction with data.
        config.put("commit.interval.ms", 300);
        config.put("linger.ms", 20);

        var builder = new StreamsBuilder();
        builder.<String, String>stream("lines")
                .flatMapValues(line -> List.of(line.split(" ")))
                .groupBy((key, word) -> word, Grouped.as("words"))
                .count()
                .toStream()
                .mapValues((word, count) -> word + "=" + count)
                .to("counts");
        new KafkaStreams(builder.build(), config).start();
    }
}
