import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;

/** The reader that backlogs.py describes. */
final class Backlog {
    private Backlog() {}

    public static void main(String[] arguments) {
        Map<String, Object> config = Connection.with(Map.of(
                "fetch.min.bytes", 1 << 20,
                "fetch.max.wait.ms", 500,
                "max.partition.fetch.bytes", 8 << 20,
                "isolation.level", "read_committed",
                "auto.offset.reset", "earliest"));
        try (var consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(List.of(new TopicPartition(arguments[0], 0)));
            while (true) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    System.out.println(record.key());
                    if (record.key().equals("end")) {
                        return;
                    }
                }
            }
        }
    }
}
