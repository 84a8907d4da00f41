import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Runs the commands that transactions.py describes. */
public final class Driver {
    private static final String NAME = System.getenv("NAME");
    private static KafkaProducer<String, String> producer;
    private static KafkaConsumer<String, String> consumer;

    private static void init() {
        var config = Connection.with(Map.of("transactional.id", NAME, "transaction.timeout.ms", System.getenv("TIMEOUT_MS")));
        producer = new KafkaProducer<>(config, new StringSerializer(), new StringSerializer());
        producer.initTransactions();
    }

    private static void subscribe() {
        var config = Connection.with(Map.of(
                "group.id", NAME,
                "isolation.level", "read_committed",
                "auto.offset.reset", "earliest",
                "enable.auto.commit", false));
        consumer = new KafkaConsumer<>(config, new StringDeserializer(), new StringDeserializer());
        consumer.subscribe(List.of(NAME));
    }

    private static String run(String[] words) throws Exception {
        var response = new StringBuilder("ok");
        switch (words[0]) {
            case "init" -> init();
            case "begin" -> producer.beginTransaction();
            case "commit" -> producer.commitTransaction();
            case "abort" -> producer.abortTransaction();
            case "send" -> producer.send(new ProducerRecord<>(words[1], Integer.valueOf(words[2]), null, words[3])).get();
            case "subscribe" -> subscribe();
            case "poll" -> consumer.poll(Duration.ofMillis(200)).forEach(record -> response.append(" " + record.value()));
            case "offset" -> producer.sendOffsetsToTransaction(
                    Map.of(new TopicPartition(NAME, 0), new OffsetAndMetadata(Long.parseLong(words[1]))),
                    consumer.groupMetadata());
            default -> throw new IllegalArgumentException("unknown command " + words[0]);
        }
        return response.toString();
    }

    public static void main(String[] arguments) {
        for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
            try {
                System.out.println(run(lines.nextLine().split(" ")));
            } catch (Exception error) {
                System.out.println("error " + error.toString().replaceAll("\\s+", " "));
            }
        }
    }
}
