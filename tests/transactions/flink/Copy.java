import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Copies `input` to `output` in a mini cluster. Arguments: brokers, naming strategy. */
public final class Copy {
    public static void main(String[] arguments) throws Exception {
        var source = KafkaSource.<String>builder()
                .setBootstrapServers(arguments[0])
                .setTopics("input")
                .setGroupId("copy")
                .setValueOnlyDeserializer(new SimpleStringSchema())
                .build();
        var records = KafkaRecordSerializationSchema.builder()
                .setTopic("output")
                .setValueSerializationSchema(new SimpleStringSchema())
                .build();
        var sink = KafkaSink.<String>builder()
                .setBootstrapServers(arguments[0])
                .setRecordSerializer(records)
                .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
                .setTransactionalIdPrefix("copy")
                .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(arguments[1]))
                // Flink's default of one hour exceeds the maximum, as it does with Kafka.
                .setProperty("transaction.timeout.ms", "900000")
                .build();
        var config = Configuration.fromMap(Map.of(
                "execution.checkpointing.interval", "1s",
                "jobmanager.execution.failover-strategy", "full",
                // Any failure besides the two planned ones ends the job.
                "restart-strategy.type", "fixed-delay",
                "restart-strategy.fixed-delay.attempts", "2"));
        var job = StreamExecutionEnvironment.createLocalEnvironment(2, config);
        job.fromSource(source, WatermarkStrategy.noWatermarks(), "input").map(new Failures()).sinkTo(sink);
        job.execute();
    }
}
