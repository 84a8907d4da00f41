import java.io.FileReader;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.HashMap;
import java.util.Map;
import java.util.Properties;

/** Reads the connection settings from the environment, which logins.py describes. */
final class Connection {
    private static final Properties SETTINGS = new Properties();

    static {
        SETTINGS.put("bootstrap.servers", System.getenv("BOOTSTRAP"));
        String file = System.getenv("LOGIN_PROPERTIES");
        if (file != null) {
            System.setProperty("org.apache.kafka.sasl.oauthbearer.allowed.urls", System.getenv("LOGIN_TOKEN_URL"));
            try (FileReader reader = new FileReader(file)) {
                SETTINGS.load(reader);
            } catch (IOException error) {
                throw new UncheckedIOException(error);
            }
        }
    }

    private Connection() {}

    /** Returns a new map with the connection settings and further ones. */
    static Map<String, Object> with(Map<String, Object> further) {
        Map<String, Object> config = new HashMap<>(further);
        SETTINGS.forEach((name, value) -> config.put((String) name, value));
        return config;
    }
}
