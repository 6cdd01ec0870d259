"""BalanceService: deposits and account queries."""

from sqlalchemy import func, select, update

from trypact_shop.contracts import validation as checks
from trypact_shop.participants.balance.tables import LogType, account, applied_request, money_log
from trypact_shop.runtime.calls.rpc import from_row, threaded
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import SqlServicer
from trypact_shop.runtime.persistence.idempotency import claim_request
from trypact_shop.v1 import balance_pb2, balance_pb2_grpc


class BalanceService(SqlServicer, balance_pb2_grpc.BalanceServiceServicer):
    """Serves proto/trypact_shop/v1/balance.proto."""

    @threaded
    def Deposit(self, request: balance_pb2.DepositRequest) -> balance_pb2.DepositResponse:
        """Add a deposit, once for each request id; the first one opens the account."""
        checks.identity("user_id", request.user_id)
        checks.cents("money_cents", request.money_cents, least=0)
        checks.whole("coins", request.coins, 0, checks.CENTS_MAX)
        money, coins = request.money_cents, request.coins
        with self._engine.begin() as connection:
            if not claim_request(connection, applied_request, request):
                return balance_pb2.DepositResponse()
            insert_all(connection, account, [{"user_id": request.user_id}], skip_existing=True)
            connection.execute(
                update(account)
                .where(account.c.user_id == request.user_id)
                .values(
                    money_available_cents=account.c.money_available_cents + money,
                    money_deposited_cents=account.c.money_deposited_cents + money,
                    coins_available=account.c.coins_available + coins,
                    coins_deposited=account.c.coins_deposited + coins,
                )
            )
        return balance_pb2.DepositResponse()

    @threaded
    def ListAccounts(
        self, request: balance_pb2.ListAccountsRequest
    ) -> balance_pb2.ListAccountsResponse:
        """Return accounts by user."""
        query = select(account).order_by(account.c.user_id)
        if request.user_ids:
            query = query.where(account.c.user_id.in_(request.user_ids))
        accounts = [from_row(balance_pb2.Account, row) for row in self._rows(query)]
        return balance_pb2.ListAccountsResponse(accounts=accounts)

    @threaded
    def GetBalanceTotals(
        self, request: balance_pb2.GetBalanceTotalsRequest
    ) -> balance_pb2.GetBalanceTotalsResponse:
        """Return the sums of the log."""
        query = select(money_log.c.money_log_type, func.sum(money_log.c.use_money_cents)).group_by(
            money_log.c.money_log_type
        )
        sums = {int(kind): int(total) for kind, total in self._rows(query)}
        return balance_pb2.GetBalanceTotalsResponse(
            money_paid_cents=sums.get(LogType.ORDER_PAID, 0),
            money_refunded_cents=sums.get(LogType.ORDER_REFUNDED, 0),
        )
