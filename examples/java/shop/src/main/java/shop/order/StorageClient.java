package shop.order;

import org.springframework.cloud.openfeign.FeignClient;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;

@FeignClient(name = "storage", url = "${STORAGE_URL}")
interface StorageClient {
  @PostMapping("/sales")
  void sell(@RequestParam String user, @RequestParam String item, @RequestParam int count);
}
