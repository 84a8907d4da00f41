import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicReference;
import java.util.stream.IntStream;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Measures transactions. Prints a line for each figure: the broker, a name and the value.
 *
 * <p>Arguments: the seconds of each measurement, the number of rounds, and the brokers.
 */
public record Transactions(String broker, long nanos) {
    private static final int PARTITIONS = 4;
    private static final long COMMIT_INTERVAL_NANOS = 100_000_000;
    private static final long PAUSE_NANOS = 20_000_000;

    private void print(String name, double value) {
        System.out.println(broker + "\t" + name + "\t" + value);
    }

    /** Returns a producer that is only idempotent if the transactional id is null. */
    private KafkaProducer<byte[], byte[]> producer(String id, String topic) {
        var config = new HashMap<String, Object>(Map.of("bootstrap.servers", broker));
        if (id != null) {
            config.put("transactional.id", id);
        }
        var producer = new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer());
        if (id != null) {
            producer.initTransactions();
        }
        producer.partitionsFor(topic);
        return producer;
    }

    /** Commits at least one transaction of one record, and returns the nanoseconds of each. */
    private static List<Long> commitUntil(long end, KafkaProducer<byte[], byte[]> producer, String topic) {
        var times = new ArrayList<Long>();
        do {
            long start = System.nanoTime();
            producer.beginTransaction();
            producer.send(new ProducerRecord<>(topic, times.size() % PARTITIONS, null, new byte[100]));
            producer.commitTransaction();
            times.add(System.nanoTime() - start);
        } while (System.nanoTime() < end);
        return times;
    }

    private static <T> List<T> inParallel(List<Callable<T>> tasks) throws Exception {
        var threads = Executors.newCachedThreadPool();
        try {
            var results = new ArrayList<T>();
            for (var result : threads.invokeAll(tasks)) {
                results.add(result.get());
            }
            return results;
        } finally {
            threads.shutdown();
        }
    }

    private void singleRecords(String topic, int count) throws Exception {
        var producers = inParallel(IntStream.range(0, count).<Callable<KafkaProducer<byte[], byte[]>>>mapToObj(number -> () -> {
            var producer = producer("single-" + number, topic);
            commitUntil(System.nanoTime(), producer, topic);
            return producer;
        }).toList());
        long start = System.nanoTime();
        var results = inParallel(producers.stream().<Callable<List<Long>>>map(producer -> () -> commitUntil(start + nanos, producer, topic)).toList());
        long took = System.nanoTime() - start;
        producers.forEach(KafkaProducer::close);
        var times = results.stream().flatMap(List::stream).sorted().toList();
        String name = "one record, " + (count == 1 ? "1 producer" : count + " producers");
        print(name + ", transactions/s", times.size() * 1e9 / took);
        print(name + ", p50 in ms", times.get(times.size() / 2) / 1e6);
        print(name + ", p99 in ms", times.get(times.size() * 99 / 100) / 1e6);
        print(name + ", % that take 20 ms or more", times.stream().filter(time -> time >= PAUSE_NANOS).count() * 100.0 / times.size());
    }

    /** Sends records of 1 KiB at full speed and returns the records per second. */
    private double produce(String id, String topic) throws Exception {
        var record = new ProducerRecord<byte[], byte[]>(topic, new byte[1024]);
        var failure = new AtomicReference<Exception>();
        // The previous measurement may have left dirty pages.
        new ProcessBuilder("sync").start().waitFor();
        try (var producer = producer(id, topic)) {
            long start = System.nanoTime();
            long sent = 0;
            while (System.nanoTime() - start < nanos) {
                if (id != null) {
                    producer.beginTransaction();
                }
                for (long end = System.nanoTime() + COMMIT_INTERVAL_NANOS; System.nanoTime() < end; sent++) {
                    producer.send(record, (stored, error) -> failure.compareAndSet(null, error));
                }
                if (id != null) {
                    producer.commitTransaction();
                }
            }
            producer.flush();
            if (failure.get() != null) {
                throw failure.get();
            }
            return sent * 1e9 / (System.nanoTime() - start);
        }
    }

    /** Reads the whole topic and returns the records per second. */
    private double consume(String topic, String isolation) {
        Map<String, Object> config = Map.of("bootstrap.servers", broker, "isolation.level", isolation);
        var partitions = IntStream.range(0, PARTITIONS).mapToObj(number -> new TopicPartition(topic, number)).toList();
        try (var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.assign(partitions);
            partitions.forEach(partition -> consumer.seek(partition, 0));
            var ends = new HashMap<>(consumer.endOffsets(partitions));
            long start = System.nanoTime();
            long read = 0;
            while (!ends.isEmpty()) {
                read += consumer.poll(Duration.ofMillis(10)).count();
                var finished = ends.keySet().stream().filter(partition -> consumer.position(partition) >= ends.get(partition)).toList();
                // A fetch of only finished partitions would wait and delay the others.
                consumer.pause(finished);
                finished.forEach(ends::remove);
            }
            return read * 1e9 / (System.nanoTime() - start);
        }
    }

    private void compare(String referenceName, double reference, String name, double rate) {
        print("1 KiB, " + referenceName + ", k records/s", reference / 1e3);
        print("1 KiB, " + name + ", k records/s", rate / 1e3);
        print("1 KiB, " + name + ", % of " + referenceName, rate * 100 / reference);
    }

    private void round(int number) throws Exception {
        String single = "single-" + number, plain = "plain-" + number, bulk = "bulk-" + number;
        var topics = List.of(single, plain, bulk);
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", broker))) {
            admin.createTopics(topics.stream().map(topic -> new NewTopic(topic, PARTITIONS, (short) 1)).toList()).all().get();
            singleRecords(single, 64);
            singleRecords(single, 1);
            compare("idempotent produce", produce(null, plain), "commit every 100 ms", produce("bulk", bulk));
            new ProcessBuilder("sync").start().waitFor();
            // Both measured readers must find the records in the page cache.
            consume(bulk, "read_uncommitted");
            compare("read_uncommitted", consume(bulk, "read_uncommitted"), "read_committed", consume(bulk, "read_committed"));
            admin.deleteTopics(topics).all().get();
        }
    }

    public static void main(String[] arguments) throws Exception {
        long nanos = (long) (Double.parseDouble(arguments[0]) * 1e9);
        for (int round = 0; round < Integer.parseInt(arguments[1]); round++) {
            for (String broker : List.of(arguments).subList(2, arguments.length)) {
                new Transactions(broker, nanos).round(round);
            }
        }
    }
}
