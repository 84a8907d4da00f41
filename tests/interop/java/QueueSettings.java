import static org.apache.kafka.clients.consumer.AcknowledgeType.ACCEPT;
import static org.apache.kafka.clients.consumer.AcknowledgeType.REJECT;
import static org.apache.kafka.clients.consumer.AcknowledgeType.RELEASE;

import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Future;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.clients.producer.RecordMetadata;
import org.apache.kafka.common.TopicPartition;

/** Tests the features of queues that a share group enables with its settings. */
final class QueueSettings {
    private static long endOffset(String topic) throws Exception {
        TopicPartition partition = new TopicPartition(topic, 0);
        return Main.ADMIN.listOffsets(Map.of(partition, OffsetSpec.latest())).partitionResult(partition).get().offset();
    }

    private static String errorHeader(ConsumerRecord<byte[], byte[]> letter, String name) {
        return new String(letter.headers().lastHeader("__dlq.errors." + name).value());
    }

    /** A rejected record and one that reaches the delivery limit become dead letters (KIP-1191). */
    static void deadLetters(boolean copies) throws Exception {
        String topic = Main.newTopic("share", 1, Map.of());
        String dead = Main.newTopic("dlq.share", 1, Map.of("errors.deadletterqueue.group.enable", "true"));
        String group = Share.newGroup(Map.of(
                "share.delivery.count.limit", "2",
                "errors.deadletterqueue.topic.name", dead,
                "errors.deadletterqueue.copy.record.enable", String.valueOf(copies)));
        Main.produce(topic, 3, Map.of());
        try (var consumer = Share.consumer(group, topic, "explicit")) {
            Share.handle(consumer, 4, record -> List.of(REJECT, RELEASE, ACCEPT).get((int) record.offset()));
        }
        var letters = Main.read(dead, 2, 0);
        Features.same(endOffset(dead), 2L);
        for (int offset = 0; offset < 2; offset++) {
            var letter = letters.get(offset);
            Features.same(errorHeader(letter, "topic"), topic);
            Features.same(errorHeader(letter, "partition"), "0");
            Features.same(errorHeader(letter, "offset"), String.valueOf(offset));
            Features.same(errorHeader(letter, "group"), group);
            Features.same(errorHeader(letter, "delivery.count"), String.valueOf(offset + 1));
            Features.require(!errorHeader(letter, "message").isEmpty(), "the dead letter has no cause");
            Features.require(Arrays.equals(letter.value(), copies ? Main.value(offset) : null), "the value differs");
        }
    }

    /** A released record returns after the delay for its number of failures. */
    static void backoff() throws Exception {
        String topic = Main.newTopic("share", 1, Map.of());
        String group = Share.newGroup(Map.of("quipu.share.backoff.ms", "1000,2000"));
        Main.produce(topic, 1, Map.of());
        List<Long> times = new ArrayList<>();
        try (var consumer = Share.consumer(group, topic, "explicit")) {
            Share.handle(consumer, 3, record -> {
                times.add(System.currentTimeMillis());
                return RELEASE;
            });
        }
        // Each delay has up to 20 % of jitter.
        Features.require(times.get(1) - times.get(0) >= 800 && times.get(2) - times.get(1) >= 1600, "too early: " + times);
    }

    /** A record is not delivered before its time, and does not delay later records. */
    static void deliveryTime() throws Exception {
        String topic = Main.newTopic("share", 1, Map.of());
        String group = Share.newGroup(Map.of("quipu.share.headers", "true"));
        long now = System.currentTimeMillis();
        List<Long> times = List.of(now + 3_600_000, now + 3000, now);
        List<ProducerRecord<byte[], byte[]>> records = new ArrayList<>();
        for (Long time : times) {
            var record = new ProducerRecord<byte[], byte[]>(topic, Main.value(0));
            record.headers().add("quipu-deliver-at-ms", time.toString().getBytes());
            records.add(record);
        }
        Main.produce(records, Map.of());
        try (var consumer = Share.consumer(group, topic, "explicit")) {
            Share.handle(consumer, 2, record -> {
                boolean isDue = System.currentTimeMillis() >= times.get((int) record.offset());
                Features.require(isDue, "offset " + record.offset() + " was delivered too early");
                return ACCEPT;
            });
        }
    }

    /** No record overtakes an earlier one with its key, even if that one is released. */
    static void keyOrder() throws Exception {
        int keys = 5;
        int count = 20;
        String topic = Main.newTopic("share", 1, Map.of());
        String group = Share.newGroup(Map.of("quipu.share.order", "key"));
        List<ProducerRecord<byte[], byte[]>> records = new ArrayList<>();
        for (int i = 0; i < count; i++) {
            records.add(new ProducerRecord<>(topic, new byte[] {(byte) (i % keys)}, Main.value(i)));
        }
        Main.produce(records, Map.of());
        long[] accepted = new long[keys];
        try (var consumer = Share.consumer(group, topic, "explicit")) {
            Share.handle(consumer, count + count / 2, record -> {
                Features.same(record.offset() / keys, accepted[record.key()[0]]);
                if (record.offset() % 2 == 0 && record.deliveryCount().get() == 1) {
                    return RELEASE;
                }
                accepted[record.key()[0]]++;
                return ACCEPT;
            });
        }
    }

    private static double retries(KafkaProducer<byte[], byte[]> producer) {
        return producer.metrics().values().stream()
                .filter(metric -> metric.metricName().name().equals("record-retry-total"))
                .mapToDouble(metric -> (double) metric.metricValue())
                .max()
                .orElse(0);
    }

    /** An idempotent producer retries while the queue is full, and stores each record once. */
    static void fullQueue() throws Exception {
        int count = 200;
        String topic = Main.newTopic("share", 1, Map.of());
        String group = Share.newGroup(Map.of("quipu.share.max.length", "40"));
        Map<String, Object> config = Main.producer();
        config.putAll(Map.of("enable.idempotence", true, "batch.size", 1024));
        try (var producer = new KafkaProducer<byte[], byte[]>(config); var consumer = Share.consumer(group, topic, "explicit")) {
            // The limit applies once the group has read the partition.
            Main.produce(topic, 1, Map.of());
            Share.handle(consumer, 1, record -> ACCEPT);
            List<Future<RecordMetadata>> sent = new ArrayList<>();
            for (int i = 0; i < count; i++) {
                sent.add(producer.send(new ProducerRecord<>(topic, Main.value(i))));
            }
            Features.eventually(() -> retries(producer) >= 30, "the queue did not reject the producer");
            Features.require(endOffset(topic) < count, "the queue has exceeded its length");
            var delivered = Share.handle(consumer, count, record -> ACCEPT);
            for (int i = 0; i < count; i++) {
                Features.same(sent.get(i).get().offset(), i + 1L);
                Features.same(delivered.get(i).value(), Main.value(i));
            }
        }
        Features.same(endOffset(topic), count + 1L);
    }
}
