import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.function.IntSupplier;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Reads a topic with a consumer group and with a share group, and prints the records per second.
 * Kafka's ShareConsumerPerformance includes the time to join the group, which can exceed the time
 * to read the topic.
 *
 * <p>Arguments: the topic, its number of records, the number of rounds, and the brokers.
 */
public final class ShareGroups {
    private static final Duration POLL_TIMEOUT = Duration.ofMillis(100);

    private static Map<String, Object> config(String broker, String group) {
        return new HashMap<>(Map.of(
                "bootstrap.servers", broker,
                "group.id", group,
                "key.deserializer", ByteArrayDeserializer.class,
                "value.deserializer", ByteArrayDeserializer.class));
    }

    /** Returns the records per second after the first poll that has returned records. */
    private static double rate(int records, IntSupplier poll) {
        int first = 0;
        while (first == 0) {
            first = poll.getAsInt();
        }
        long start = System.nanoTime();
        for (int read = first; read < records; ) {
            read += poll.getAsInt();
        }
        return (records - first) * 1e9 / (System.nanoTime() - start);
    }

    private static double consumerGroup(String broker, String group, String topic, int records) {
        Map<String, Object> config = config(broker, group);
        config.put("auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<byte[], byte[]>(config)) {
            consumer.subscribe(List.of(topic));
            return rate(records, () -> consumer.poll(POLL_TIMEOUT).count());
        }
    }

    private static double shareGroup(String broker, String group, String topic, int records) throws Exception {
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", broker))) {
            var earliest = new AlterConfigOp(new ConfigEntry("share.auto.offset.reset", "earliest"), AlterConfigOp.OpType.SET);
            var resource = new ConfigResource(ConfigResource.Type.GROUP, group);
            admin.incrementalAlterConfigs(Map.of(resource, List.of(earliest))).all().get();
        }
        try (var consumer = new KafkaShareConsumer<byte[], byte[]>(config(broker, group))) {
            consumer.subscribe(List.of(topic));
            return rate(records, () -> consumer.poll(POLL_TIMEOUT).count());
        }
    }

    public static void main(String[] arguments) throws Exception {
        String topic = arguments[0];
        int records = Integer.parseInt(arguments[1]);
        for (int round = 0; round < Integer.parseInt(arguments[2]); round++) {
            for (String broker : List.of(arguments).subList(3, arguments.length)) {
                double consumer = consumerGroup(broker, "consumer-" + round, topic, records);
                double share = shareGroup(broker, "share-" + round, topic, records);
                System.out.println(broker + " " + consumer + " " + share);
            }
        }
    }
}
