import java.nio.file.Files;
import java.nio.file.Path;
import java.util.regex.Pattern;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.ResultKind;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.types.Row;

/** Executes a file of Flink SQL in this process, and prints the rows of its queries. */
public class Statements {
  // SET is a command of Flink's SQL client, which the table environment does not accept.
  private static final Pattern SET = Pattern.compile("SET '(.*)' = '(.*)'");

  public static void main(String[] arguments) throws Exception {
    var tables = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
    tables.getConfig().set("parallelism.default", "1");
    for (var statement : Files.readString(Path.of(arguments[0])).strip().split(";\\s*")) {
      var set = SET.matcher(statement);
      if (set.matches()) {
        tables.getConfig().set(set.group(1), set.group(2));
        continue;
      }
      var result = tables.executeSql(statement);
      if (result.getResultKind() == ResultKind.SUCCESS_WITH_CONTENT) {
        result.collect().forEachRemaining(Statements::print);
      }
    }
  }

  private static void print(Row row) {
    var fields = IntStream.range(0, row.getArity()).mapToObj(at -> String.valueOf(row.getField(at)));
    System.out.println(fields.collect(Collectors.joining(" ")));
  }
}
