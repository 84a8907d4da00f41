import java.util.List;
import java.util.Map;
import java.util.stream.IntStream;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.source.ExactlyOnceSupport;
import org.apache.kafka.connect.source.SourceConnector;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.source.SourceTask;

/** A source whose tasks each count from 0 in their own partition of the topic `numbers`. */
public final class Numbers extends SourceConnector {
    public static final class Counter extends SourceTask {
        private Map<String, String> source;
        private long next;

        @Override
        public void start(Map<String, String> config) {
            source = Map.of("partition", config.get("partition"));
            var stored = context.offsetStorageReader().offset(source);
            next = stored == null ? 0 : (Long) stored.get("next");
        }

        @Override
        public List<SourceRecord> poll() throws InterruptedException {
            Thread.sleep(20);
            var value = Long.toString(next++);
            var partition = Integer.valueOf(source.get("partition"));
            return List.of(new SourceRecord(source, Map.of("next", next), "numbers", partition, Schema.STRING_SCHEMA, value));
        }

        @Override
        public void stop() {}

        @Override
        public String version() {
            return "1";
        }
    }

    @Override
    public ExactlyOnceSupport exactlyOnceSupport(Map<String, String> config) {
        return ExactlyOnceSupport.SUPPORTED;
    }

    @Override
    public List<Map<String, String>> taskConfigs(int tasks) {
        return IntStream.range(0, tasks).mapToObj(task -> Map.of("partition", Integer.toString(task))).toList();
    }

    @Override
    public Class<Counter> taskClass() {
        return Counter.class;
    }

    @Override
    public ConfigDef config() {
        return new ConfigDef();
    }

    @Override
    public void start(Map<String, String> config) {}

    @Override
    public void stop() {}

    @Override
    public String version() {
        return "1";
    }
}
