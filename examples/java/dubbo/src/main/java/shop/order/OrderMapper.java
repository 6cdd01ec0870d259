package shop.order;

import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.annotations.Mapper;
import org.apache.ibatis.annotations.Update;

@Mapper
interface OrderMapper {
  @Insert(
      "INSERT INTO orders VALUES (#{xid}, #{order.user}, #{order.item}, #{order.count}, #{status})")
  void save(String xid, Order order, String status);

  @Update("UPDATE orders SET status = #{status} WHERE xid = #{xid}")
  void setStatus(String xid, String status);
}
