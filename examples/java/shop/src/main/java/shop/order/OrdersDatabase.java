package shop.order;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;
import javax.sql.DataSource;
import org.springframework.stereotype.Component;

/** Checks before an order that the service can store it. */
@Component
class OrdersDatabase {
  private final DataSource pool;

  OrdersDatabase(DataSource pool) {
    this.pool = pool;
  }

  /** Throws if the database is down, locked or read-only. It changes no row. */
  void checkWritable() throws SQLException {
    Connection connection = pool.getConnection();
    try (connection;
        Statement statement = connection.createStatement()) {
      statement.setQueryTimeout(5);
      statement.executeUpdate("UPDATE orders SET note = note WHERE 1 = 0");
    } catch (SQLException failure) {
      // The connection may lead to a former primary.
      pool.unwrap(HikariDataSource.class).evictConnection(connection);
      throw failure;
    }
  }
}
