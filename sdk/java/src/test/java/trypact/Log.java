package trypact;

import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.LogRecord;
import java.util.logging.Logger;

/** Records the messages of the library, each with its exception, until it is closed. */
public final class Log implements AutoCloseable {
  private final Logger logger = Logger.getLogger("trypact");
  private final List<String> messages = new CopyOnWriteArrayList<>();

  public Log() {
    // A filter, because Spring Boot may remove the handlers when it starts.
    logger.setFilter(this::record);
  }

  private boolean record(LogRecord entry) {
    return messages.add(entry.getMessage() + " " + entry.getThrown());
  }

  public List<String> containing(String text) {
    return messages.stream().filter(message -> message.contains(text)).toList();
  }

  @Override
  public void close() {
    logger.setFilter(null);
  }
}
