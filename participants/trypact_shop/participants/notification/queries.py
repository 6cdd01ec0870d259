"""NotificationService: lists and counts the text messages."""

from sqlalchemy import func, select

from trypact_shop.participants.notification.tables import sent_log
from trypact_shop.runtime.calls.rpc import from_row, threaded
from trypact_shop.runtime.persistence.database import SqlServicer, time_s
from trypact_shop.v1 import notification_pb2, notification_pb2_grpc


class NotificationService(SqlServicer, notification_pb2_grpc.NotificationServiceServicer):
    """Serves proto/trypact_shop/v1/notification.proto."""

    @threaded
    def ListTexts(
        self, request: notification_pb2.ListTextsRequest
    ) -> notification_pb2.ListTextsResponse:
        """Return the texts to a user about an order."""
        query = select(sent_log).where(
            sent_log.c.order_id == request.order_id, sent_log.c.user_id == request.user_id
        )
        texts = [
            from_row(notification_pb2.SentText, row, time_s=time_s(row.create_time))
            for row in self._rows(query.order_by(sent_log.c.id))
        ]
        return notification_pb2.ListTextsResponse(texts=texts)

    @threaded
    def GetSentTotals(
        self, request: notification_pb2.GetSentTotalsRequest
    ) -> notification_pb2.GetSentTotalsResponse:
        """Return how many messages were sent."""
        with self._reading.connect() as connection:
            sent = connection.scalar(select(func.count()).select_from(sent_log))
        return notification_pb2.GetSentTotalsResponse(sent=sent or 0)
