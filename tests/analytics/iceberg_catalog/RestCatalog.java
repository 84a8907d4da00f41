import java.nio.file.Path;
import java.util.HashMap;
import org.apache.hadoop.conf.Configuration;
import org.apache.iceberg.CatalogProperties;
import org.apache.iceberg.CatalogUtil;
import org.apache.iceberg.rest.RESTCatalogAdapter;
import org.apache.iceberg.rest.RESTCatalogServlet;
import org.eclipse.jetty.ee10.servlet.ServletContextHandler;
import org.eclipse.jetty.server.Server;
import org.eclipse.jetty.server.ServerConnector;

/** Serves the tables of ./warehouse with Iceberg's REST servlet, on the loopback port given. */
public class RestCatalog {
  public static void main(String[] arguments) throws Exception {
    var settings = new HashMap<String, String>();
    settings.put(CatalogUtil.ICEBERG_CATALOG_TYPE, CatalogUtil.ICEBERG_CATALOG_TYPE_JDBC);
    settings.put(CatalogProperties.URI, "jdbc:sqlite:tables.db");
    settings.put(CatalogProperties.WAREHOUSE_LOCATION, Path.of("warehouse").toAbsolutePath().toString());
    // SQLite takes one writer.
    settings.put(CatalogProperties.CLIENT_POOL_SIZE, "1");
    var catalog = CatalogUtil.buildIcebergCatalog("tests", settings, new Configuration());

    var routes = new ServletContextHandler("/");
    routes.addServlet(new RESTCatalogServlet(new RESTCatalogAdapter(catalog)), "/*");
    var server = new Server();
    var listener = new ServerConnector(server);
    listener.setHost("127.0.0.1");
    listener.setPort(Integer.parseInt(arguments[0]));
    server.addConnector(listener);
    server.setHandler(routes);
    server.start();
  }
}
