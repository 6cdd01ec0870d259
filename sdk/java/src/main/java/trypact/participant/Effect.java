package trypact.participant;

import java.sql.Connection;

/**
 * The writes that complete a pending operation. It returns true if it has succeeded. After false or
 * an exception, its writes are rolled back and the operation stays pending.
 */
@FunctionalInterface
public interface Effect {
  boolean run(Connection connection) throws Exception;
}
