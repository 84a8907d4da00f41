import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import java.util.function.Function;
import org.apache.kafka.clients.admin.AlterConfigOp;
import org.apache.kafka.clients.admin.ConfigEntry;
import org.apache.kafka.clients.admin.GroupListing;
import org.apache.kafka.clients.admin.ListShareGroupOffsetsSpec;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/** The test program for the share consumer of kafka-clients. */
public final class Share {
    private static final int RECORDS = 200;

    /** Returns the name of a new group that begins with the first record. */
    static String newGroup(Map<String, String> settings) throws Exception {
        String group = Features.topic("share");
        Map<String, String> all = new HashMap<>(settings);
        all.put("share.auto.offset.reset", "earliest");
        List<AlterConfigOp> changes = all.entrySet().stream()
                .map(it -> new AlterConfigOp(new ConfigEntry(it.getKey(), it.getValue()), AlterConfigOp.OpType.SET))
                .toList();
        ConfigResource resource = new ConfigResource(ConfigResource.Type.GROUP, group);
        Main.ADMIN.incrementalAlterConfigs(Map.of(resource, changes)).all().get();
        return group;
    }

    /** Acknowledges the next deliveries as the handler decides. Returns at least `count` of them. */
    static List<ConsumerRecord<byte[], byte[]>> handle(
            KafkaShareConsumer<byte[], byte[]> consumer,
            int count,
            Function<ConsumerRecord<byte[], byte[]>, AcknowledgeType> handler) {
        List<ConsumerRecord<byte[], byte[]>> handled = new ArrayList<>();
        for (long end = System.currentTimeMillis() + 60_000; handled.size() < count; ) {
            Features.require(System.currentTimeMillis() < end, "only " + handled.size() + " of " + count + " deliveries");
            for (var record : consumer.poll(Duration.ofMillis(200))) {
                consumer.acknowledge(record, handler.apply(record));
                handled.add(record);
            }
            consumer.commitSync().forEach((partition, error) -> Features.require(error.isEmpty(), error.toString()));
        }
        return handled;
    }

    static KafkaShareConsumer<byte[], byte[]> consumer(String group, String topic, String mode) {
        KafkaShareConsumer<byte[], byte[]> consumer = new KafkaShareConsumer<>(Connection.with(Map.of(
                "key.deserializer", ByteArrayDeserializer.class.getName(),
                "value.deserializer", ByteArrayDeserializer.class.getName(),
                "group.id", group,
                "share.acknowledgement.mode", mode)));
        consumer.subscribe(List.of(topic));
        return consumer;
    }

    /** Two members process all records, and each record is accepted once. */
    private static void shares() throws Exception {
        String topic = Main.newTopic("share", 2, Map.of());
        String group = newGroup(Map.of());
        Main.produce(topic, RECORDS, Map.of());
        Map<String, Integer> seen = new TreeMap<>();
        try (var first = consumer(group, topic, "implicit"); var second = consumer(group, topic, "implicit")) {
            for (long end = System.currentTimeMillis() + 30_000; seen.size() < RECORDS; ) {
                Features.require(System.currentTimeMillis() < end, "only " + seen.size() + " records were delivered");
                for (var consumer : List.of(first, second)) {
                    for (ConsumerRecord<byte[], byte[]> record : consumer.poll(Duration.ofMillis(200))) {
                        seen.merge(record.partition() + " " + record.offset(), 1, Integer::sum);
                    }
                    consumer.commitSync();
                }
            }
        }
        Features.require(seen.values().stream().allMatch(count -> count == 1), "a record was delivered twice");
        Features.same(Main.ADMIN.listGroups().all().get().stream()
                .filter(it -> it.groupId().equals(group)).findFirst().flatMap(GroupListing::type).get().toString(), "Share");
        var offsets = Main.ADMIN.listShareGroupOffsets(Map.of(group, new ListShareGroupOffsetsSpec()));
        var partitions = offsets.partitionsToOffsetInfo(group).get();
        Features.same(partitions.size(), 2);
        partitions.values().forEach(it -> Features.same(it.lag().get(), 0L));
        Main.ADMIN.deleteShareGroups(List.of(group)).all().get();
    }

    /** Released records come again, rejected ones do not. */
    private static void acknowledges() throws Exception {
        String topic = Main.newTopic("share", 1, Map.of());
        Main.produce(topic, RECORDS, Map.of());
        var types = List.of(AcknowledgeType.ACCEPT, AcknowledgeType.REJECT, AcknowledgeType.RELEASE);
        Map<Long, Integer> seen = new TreeMap<>();
        try (var consumer = consumer(newGroup(Map.of()), topic, "explicit")) {
            handle(consumer, RECORDS + RECORDS / 3, record -> {
                int delivery = seen.merge(record.offset(), 1, Integer::sum);
                Features.same((int) record.deliveryCount().get(), delivery);
                return delivery > 1 ? AcknowledgeType.ACCEPT : types.get((int) record.offset() % 3);
            });
        }
        seen.forEach((offset, deliveries) -> Features.same(deliveries, offset % 3 == 2 ? 2 : 1));
    }

    /** A renewed record stays with its member, as the same delivery. */
    private static void renews() throws Exception {
        String topic = Main.newTopic("share", 1, Map.of());
        Main.produce(topic, 1, Map.of());
        try (var consumer = consumer(newGroup(Map.of()), topic, "explicit")) {
            handle(consumer, 2, record -> AcknowledgeType.RENEW);
            var accepted = handle(consumer, 1, record -> AcknowledgeType.ACCEPT);
            Features.same((int) accepted.get(0).deliveryCount().get(), 1);
        }
    }

    public static void main(String[] arguments) {
        Features.check("members share records", Share::shares);
        Features.check("accept, release and reject", Share::acknowledges);
        Features.check("lock renewal", Share::renews);
        Features.check("dead letters with records", () -> QueueSettings.deadLetters(true));
        Features.check("dead letters without records", () -> QueueSettings.deadLetters(false));
        Features.check("backoff", QueueSettings::backoff);
        Features.check("delivery time", QueueSettings::deliveryTime);
        Features.check("order by key", QueueSettings::keyOrder);
        Features.check("idempotent producer and a full queue", QueueSettings::fullQueue);
        Main.ADMIN.close();
    }
}
