"""NotificationService: counts the sent messages."""

from sqlalchemy import func, select

from trypact_shop.participants.notification.tables import sent_log
from trypact_shop.runtime.calls.rpc import threaded
from trypact_shop.runtime.persistence.database import SqlServicer
from trypact_shop.v1 import notification_pb2, notification_pb2_grpc


class NotificationService(SqlServicer, notification_pb2_grpc.NotificationServiceServicer):
    """Serves proto/trypact_shop/v1/notification.proto."""

    @threaded
    def GetSentTotals(
        self, request: notification_pb2.GetSentTotalsRequest
    ) -> notification_pb2.GetSentTotalsResponse:
        """Return how many messages were sent."""
        with self._reading.connect() as connection:
            sent = connection.scalar(select(func.count()).select_from(sent_log))
        return notification_pb2.GetSentTotalsResponse(sent=sent or 0)
