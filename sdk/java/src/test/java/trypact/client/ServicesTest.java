package trypact.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.List;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.CsvSource;

class ServicesTest {
  @ParameterizedTest
  @CsvSource(
      textBlock =
          """
          http://account,       HTTP://Account:80/pay?a=b|c, true
          https://account:443/, https://ada:secret@account,  true
          http://account_1,     http://account_1/pay,        true
          http://[::1]:81,      http://[::1]:81/pay,         true
          http://shop/pay/,     http://shop/pay?cents=5,     true
          http://shop/pay,      http://shop/pay/17,          true
          http://shop/pay,      http://shop/payouts,         false
          http://account,       https://account:80,          false
          http://account,       http://account:81,           false
          http://account,       http://account.example,      false
          http://account,       http://account@other,        false
          http://account,       http://other?@account,       false
          """)
  void serviceContainsOnlyTheUrlsBelowItsBase(String base, String url, boolean expected) {
    assertEquals(expected, Services.of("http://first", base).contains(url));
  }

  @Test
  void emptyOrMalformedListIsRejected() {
    assertThrows(IllegalArgumentException.class, Services::of);
    for (String url :
        List.of("", "shop", "ftp://shop", "http://shop?a", "http://shop/*", "http://shop:65536")) {
      assertThrows(IllegalArgumentException.class, () -> Services.of(url), url);
    }
  }
}
