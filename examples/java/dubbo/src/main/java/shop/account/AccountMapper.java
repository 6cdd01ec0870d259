package shop.account;

import org.apache.ibatis.annotations.Mapper;
import org.apache.ibatis.annotations.Update;
import shop.account.AccountService.Debit;

@Mapper
interface AccountMapper {
  @Update(
      """
      UPDATE account SET cents = cents - #{cents}
      WHERE user = #{user} AND cents >= #{cents} AND #{cents} > 0""")
  boolean take(Debit debit);

  @Update("UPDATE account SET cents = cents + #{cents} WHERE user = #{user}")
  void refund(Debit debit);
}
