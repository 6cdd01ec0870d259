package trypact.participant;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.annotation.JsonFormat;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import java.math.BigDecimal;
import java.net.InetSocketAddress;
import java.net.URI;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collections;
import java.util.Date;
import java.util.List;
import java.util.TimeZone;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.MethodSource;
import tools.jackson.databind.json.JsonMapper;
import trypact.Kind;
import trypact.Operation;
import trypact.client.Branch;
import trypact.client.Client;

/** A registered participant and its client, with a mapper that has snake case and a time zone. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@Timeout(120)
class MapperTest {
  record Visit(
      @JsonFormat(pattern = "yyyy-MM-dd HH:mm:ss") Date starts,
      String couponCode,
      BigDecimal netPrice) {}

  private static final Visit VISIT =
      new Visit(Date.from(Instant.parse("2027-03-01T09:00:00Z")), "TEN", new BigDecimal("19.90"));

  private final LinkedBlockingQueue<Visit> received = new LinkedBlockingQueue<>();

  static List<Object> mappers() {
    var zone = TimeZone.getTimeZone("Asia/Shanghai");
    return List.of(
        new ObjectMapper()
            .setPropertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE)
            .setTimeZone(zone),
        JsonMapper.builder()
            .propertyNamingStrategy(tools.jackson.databind.PropertyNamingStrategies.SNAKE_CASE)
            .defaultTimeZone(zone)
            .build());
  }

  private Call.Accepted book(Call<Visit> call) throws Exception {
    received.add(call.payload());
    if (call.operation() == Operation.CONFIRM) {
      received.add(call.tryResult(Visit.class));
    } else if (call.kind() == Kind.MESSAGE) {
      received.add(call.resultOf("book", Visit.class));
    }
    return call.result(call.payload());
  }

  @ParameterizedTest
  @MethodSource("mappers")
  void payloadsMessagesResultsAndOutcomesFollowTheMapper(Object mapper) throws Exception {
    Client client = Client.builder().mapper(mapper).build();
    String name = "visits_" + Database.id().substring(0, 8);
    var participant =
        new Participant(client, LocalTransactions.jdbc(Database.all().get(0).pool))
            .signingSecret(null)
            .tcc(name + ".book", Visit.class, this::book, this::book, this::book)
            .message(name + ".remind", Visit.class, this::book);
    var seen = new ArrayList<Visit>();

    try (var server = ParticipantServer.start(participant, new InetSocketAddress("127.0.0.1", 0));
        var registration =
            participant.register(URI.create("http://127.0.0.1:" + server.port() + "/trypact"));
        var transaction = client.transaction("visit")) {
      assertTrue(registration.isRegistered());
      seen.add(transaction.add(Branch.tcc(name + ".book", VISIT).shareResult(), Visit.class));
      transaction.add(Branch.message(name + ".remind", VISIT).after("book"));
      seen.add(transaction.commit().result("book", Visit.class));
      seen.add(client.get(transaction.xid()).result("book", Visit.class));
      // The payloads of the Try, the Confirm and the message, and the result in the last two.
      for (int i = 0; i < 5; i++) {
        seen.add(received.take());
      }
    }

    assertEquals(Collections.nCopies(8, VISIT), seen);
  }

  @Test
  void mapperOfAnotherLibraryIsRejected() {
    assertThrows(IllegalArgumentException.class, () -> Client.builder().mapper(new Object()));
  }
}
