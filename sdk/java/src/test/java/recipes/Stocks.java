package recipes;

import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.Id;
import jakarta.persistence.LockModeType;
import jakarta.persistence.PersistenceContext;
import org.apache.ibatis.annotations.Update;
import org.mybatis.spring.SqlSessionTemplate;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.transaction.annotation.Isolation;
import org.springframework.transaction.annotation.Propagation;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.event.TransactionalEventListener;

/** Business code that does not depend on trypact. */
@Transactional
public class Stocks {
  public static class OutOfStock extends RuntimeException {}

  public record Move(String sku, int free, int held) {
    String sql() {
      return "UPDATE stock SET free = free + %d, held = held + %d WHERE sku = '%s'"
          .formatted(free, held, sku);
    }
  }

  @Entity(name = "stock")
  public static class Stock {
    @Id String sku;
    int free;
    int held;
  }

  public interface Mapper {
    @Update("UPDATE stock SET free = free + #{free}, held = held + #{held} WHERE sku = #{sku}")
    void update(Move move);
  }

  @PersistenceContext EntityManager entities;
  @Autowired JdbcTemplate jdbc;
  @Autowired SqlSessionTemplate session;

  public void template(Move move) {
    jdbc.update(move.sql());
  }

  public void mybatis(Move move) {
    session.getMapper(Mapper.class).update(move);
  }

  public void jpa(Move move) {
    change(entities.find(Stock.class, move.sku, LockModeType.PESSIMISTIC_WRITE), move);
  }

  /** Takes no lock, so only its isolation level prevents a lost update. */
  @Transactional(isolation = Isolation.SERIALIZABLE, timeout = 600)
  public void serializable(Move move, Runnable afterRead) {
    Stock stock = entities.find(Stock.class, move.sku);
    afterRead.run();
    change(stock, move);
  }

  private static void change(Stock stock, Move move) {
    stock.free += move.free;
    stock.held += move.held;
  }

  @TransactionalEventListener
  @Transactional(propagation = Propagation.REQUIRES_NEW)
  public void afterCommit(Move move) {
    template(move);
  }

  public void required(Runnable body) {
    body.run();
  }

  @Transactional(timeout = 600)
  public void timeout(Runnable body) {
    body.run();
  }

  @Transactional(readOnly = true)
  public void readOnly(Runnable body) {
    body.run();
  }

  @Transactional(propagation = Propagation.REQUIRES_NEW)
  public void requiresNew(Runnable body) {
    body.run();
  }

  @Transactional(propagation = Propagation.REQUIRES_NEW, readOnly = true)
  public void separateRead(Runnable body) {
    body.run();
  }

  @Transactional(propagation = Propagation.NOT_SUPPORTED)
  public void notSupported(Runnable body) {
    body.run();
  }

  @Transactional(propagation = Propagation.SUPPORTS)
  public void supports(Runnable body) {
    body.run();
  }

  @Transactional("second")
  public void second(Runnable body) {
    body.run();
  }

  @Transactional(transactionManager = "second", propagation = Propagation.NESTED)
  public void nested(Runnable body) {
    body.run();
  }

  @Transactional(noRollbackFor = OutOfStock.class)
  public void noRollback(Runnable body) {
    body.run();
  }
}
