package payment;

import static org.assertj.core.api.Assertions.assertThat;
import static org.mockito.ArgumentMatchers.any;
import static org.mockito.ArgumentMatchers.anyLong;
import static org.mockito.Mockito.verify;
import static org.mockito.Mockito.when;
import static org.springframework.http.MediaType.APPLICATION_JSON;
import static payment.Shop.PAID;
import static trypact.Operation.DELIVER;
import static trypact.client.Action.messageAction;
import static trypact.testing.TrypactTest.standIn;

import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.test.context.SpringBootTest;
import org.springframework.boot.test.context.TestConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.test.context.bean.override.mockito.MockitoBean;
import org.springframework.test.web.servlet.assertj.MockMvcTester;
import org.springframework.web.context.WebApplicationContext;
import payment.Provider.Payment;
import payment.Shop.Paid;
import trypact.client.Client;
import trypact.participant.Participant;
import trypact.spring.AutoConfigureTrypactTest;
import trypact.testing.Calls;
import trypact.testing.TrypactTest;

/** Needs the command {@code trypact}, and DATABASE_URL with the fence and the shop's tables. */
@SpringBootTest
@AutoConfigureTrypactTest
class OrderTest {
  @TestConfiguration
  static class StandIns {
    @Bean
    Calls<Paid> mails(Participant participant) {
      return standIn(participant, messageAction("mail.thank", Paid.class), PAID);
    }
  }

  // A new buyer for each test, because the fence remembers the xids of earlier runs.
  final long buyer = ThreadLocalRandom.current().nextLong(Long.MAX_VALUE);
  final String xid = Client.xidOf("order", buyer, 1);
  volatile String paymentStatus = "open";
  MockMvcTester http;
  @Autowired TrypactTest trypact;
  @Autowired Calls<Paid> mails;
  @Autowired JdbcClient jdbc;
  @MockitoBean Provider provider;

  @BeforeEach
  void relayEvents(@Value("${spring.datasource.url}") String url) {
    trypact.relay(url);
    mails.clear();
  }

  @BeforeEach
  void mockProvider(@Autowired WebApplicationContext context) {
    http = MockMvcTester.from(context);
    when(provider.create(anyLong(), any(), any())).then(_ -> payment());
    when(provider.read("pi_1")).then(_ -> payment());
  }

  @Test
  void paidOrderSendsItsEvent() {
    placeOrder();

    payAndSendWebhook();
    trypact.advance(Duration.ZERO);

    assertThat(order()).isEqualTo("paid");
    assertThat(mails.of(DELIVER)).containsExactly(new Paid(xid, "tea"));
  }

  @Test
  void unpaidOrderExpiresAfter30Minutes() {
    placeOrder();

    trypact.advance(Duration.ofMinutes(29));
    assertThat(order()).isEqualTo("unpaid");
    trypact.advance(Duration.ofMinutes(2));

    assertThat(order()).isEqualTo("expired");
    verify(provider).close("pi_1");
    assertThat(mails.of(DELIVER)).isEmpty();
  }

  @Test
  void pollFindsAPaymentWhoseWebhookIsLost() {
    placeOrder();

    paymentStatus = "paid";
    trypact.advance(Duration.ofMinutes(31));

    assertThat(order()).isEqualTo("paid");
  }

  Payment payment() {
    return new Payment("pi_1", paymentStatus, "/pay/pi_1", 0);
  }

  void placeOrder() {
    var request = http.put().uri("/orders/1").header("buyer", buyer);
    assertThat(request.contentType(APPLICATION_JSON).content("{\"item\": \"tea\"}"))
        .hasBodyTextEqualTo("{\"pay_at\":\"/pay/pi_1\"}");
  }

  void payAndSendWebhook() {
    paymentStatus = "paid";
    String event = "{\"metadata\": {\"xid\": \"%s\"}}".formatted(xid);
    assertThat(http.post().uri("/webhook").contentType(APPLICATION_JSON).content(event))
        .hasStatus(204);
  }

  /** Returns the state of the order, or the cause if it is cancelled. */
  String order() {
    String sql = "SELECT coalesce(cause, state) FROM orders WHERE xid = ?";
    return jdbc.sql(sql).param(xid).query(String.class).single();
  }
}
