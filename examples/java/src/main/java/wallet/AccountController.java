package wallet;

import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;

@RestController
class AccountController {
  private final Wallet wallet;

  AccountController(Wallet wallet) {
    this.wallet = wallet;
  }

  @GetMapping("/accounts/{name}")
  ResponseEntity<Wallet.Account> account(@PathVariable String name) {
    return ResponseEntity.of(wallet.find(name));
  }
}
