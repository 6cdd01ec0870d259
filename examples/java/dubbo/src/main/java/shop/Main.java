package shop;

import java.util.Map;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.WebApplicationType;
import shop.account.AccountApplication;
import shop.order.OrderApplication;
import shop.storage.StorageApplication;

/** Starts one of the three services, which share a jar only to keep the build short. */
public class Main {
  private static final Map<String, Class<?>> SERVICES =
      Map.of(
          "order", OrderApplication.class,
          "storage", StorageApplication.class,
          "account", AccountApplication.class);

  public static void main(String[] arguments) {
    if (arguments.length != 1 || !SERVICES.containsKey(arguments[0])) {
      System.err.println("usage: java -jar shop.jar order|storage|account");
      System.exit(2);
    }
    String service = arguments[0];
    var application = new SpringApplication(SERVICES.get(service));
    if (!service.equals("order")) {
      application.setWebApplicationType(WebApplicationType.NONE);
    }
    application.run("--service=" + service);
  }
}
