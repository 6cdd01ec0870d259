package shop.storage;

import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;

@RestController
class StorageController {
  private final StorageService storage;

  StorageController(StorageService storage) {
    this.storage = storage;
  }

  @PostMapping("/sales")
  void sell(String user, String item, int count) {
    storage.sell(user, item, count);
  }
}
