package shop.order;

import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.annotations.Mapper;

@Mapper
interface OrderMapper {
  /** A pending order gets the status. Any other keeps its own, whichever write comes first. */
  @Insert(
      """
      INSERT INTO orders VALUES (#{xid}, #{order.user}, #{order.item}, #{order.count}, #{status})
      ON DUPLICATE KEY UPDATE status = IF(status = 'pending', #{status}, status)""")
  void save(String xid, Order order, String status);
}
