"""The background job: send the texts of the outbox by SMS."""

import grpc.aio

from trypact_shop.runtime.messaging.topic_publisher import TopicPublisher
from trypact_shop.runtime.web.providers import TIMEOUT_S, Provider, SentMessage, TextMessage
from trypact_shop.v1 import member_pb2, member_pb2_grpc


class SmsPublisher(TopicPublisher):
    """Sends each text to the phone number of its user's default address, if there is one.

    Args:
        members: the channel to the member service.
        provider: sends text messages.
    """

    def __init__(self, members: grpc.aio.Channel, provider: Provider) -> None:
        self._members = member_pb2_grpc.MemberServiceStub(members)
        self._provider = provider
        self.topics = {"sms": self._send}

    async def _send(self, user_id: int, order_id: int, text: str, reference: str) -> None:
        query = member_pb2.ListAddressesRequest(user_id=user_id)
        if addresses := (await self._members.ListAddresses(query, timeout=TIMEOUT_S)).addresses:
            mobile = addresses[0].recipient.mobile
            await self._provider.call(TextMessage(reference, mobile, text), SentMessage)
