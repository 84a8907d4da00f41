import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Copies the input topic in transactions and reports their stages. It exits at a fatal error.
 * src/transactions/copier.rs does the same in Rust, and explains the constants.
 *
 * <p>Arguments: the brokers, the group, the transactional id, and a unique name for this process.
 */
public final class Copier {
    private static final int OUTPUT_PARTITIONS = 3;
    private static final int TRANSACTIONS_PER_ABORT = 8;
    private static final int OPEN_MS = 150;

    private final KafkaConsumer<String, String> consumer;
    private final KafkaProducer<String, String> producer;
    private final String group;

    private Copier(String brokers, String group, String id) {
        Map<String, Object> common = Map.of("bootstrap.servers", brokers, "client.id", id, "request.timeout.ms", 2000);
        var reading = new HashMap<>(common);
        reading.putAll(Map.of(
                "group.id", group,
                "enable.auto.commit", false,
                "auto.offset.reset", "earliest",
                "isolation.level", "read_committed",
                "session.timeout.ms", 3000,
                "heartbeat.interval.ms", 500));
        var writing = new HashMap<>(common);
        writing.putAll(Map.of("transactional.id", id, "transaction.timeout.ms", 4000));
        this.group = group;
        consumer = new KafkaConsumer<>(reading, new StringDeserializer(), new StringDeserializer());
        producer = new KafkaProducer<>(writing, new StringSerializer(), new StringSerializer());
    }

    private void run(String process) throws InterruptedException {
        producer.initTransactions();
        consumer.subscribe(List.of("chaos"));
        for (int number = 1; ; number++) {
            var inputs = ConsumerRecords.<String, String>empty();
            while (inputs.isEmpty()) {
                inputs = consumer.poll(Duration.ofSeconds(1));
            }
            String name = process + "." + number;
            try {
                write(name, inputs);
                if (number % TRANSACTIONS_PER_ABORT != 0) {
                    report("committing", name, inputs);
                    producer.commitTransaction();
                    report("committed", name, inputs);
                    continue;
                }
            } catch (KafkaException error) {
                System.out.println("aborts after " + cause(error));
            }
            producer.abortTransaction();
            report("aborted", name, inputs);
            for (var partition : inputs.partitions()) {
                consumer.seek(partition, inputs.records(partition).get(0).offset());
            }
        }
    }

    private void write(String name, ConsumerRecords<String, String> inputs) throws InterruptedException {
        producer.beginTransaction();
        for (var input : inputs) {
            int partition = (int) ((input.partition() + input.offset()) % OUTPUT_PARTITIONS);
            String value = group + " " + input.partition() + " " + input.offset() + " " + name;
            producer.send(new ProducerRecord<>("copies", partition, null, value));
        }
        producer.sendOffsetsToTransaction(inputs.nextOffsets(), consumer.groupMetadata());
        producer.flush();
        report("open", name, inputs);
        Thread.sleep(OPEN_MS);
    }

    private static void report(String stage, String name, ConsumerRecords<?, ?> inputs) {
        System.out.println(stage + " " + name + " " + inputs.count());
    }

    private static String cause(Throwable error) {
        return error.getCause() == null ? error.toString() : cause(error.getCause());
    }

    public static void main(String[] arguments) throws InterruptedException {
        try {
            new Copier(arguments[0], arguments[1], arguments[2]).run(arguments[3]);
        } catch (RuntimeException error) {
            System.out.println("exits after " + cause(error));
            throw error;
        }
    }
}
