"""The transactional outbox: publishes each message whose local transaction has committed.

`Outbox` writes messages into a table next to the business rows. `Relay` publishes committed
messages through a `Publisher`: to participants, Redis Streams, NATS JetStream, RabbitMQ, Kafka,
RocketMQ, or your own class. Consumers use `trypact.inbox` to detect duplicates.

Needs the extra `sqlalchemy`; some publishers need a further extra. Modules are imported on
first use, which keeps `import trypact` fast.
"""

from typing import TYPE_CHECKING

from trypact._shared.optional_imports import lazy_exports
from trypact.outbox._message import Message, State
from trypact.outbox._publisher import Delivered, Failed, Publisher, PublishResult, Sent, Unknown
from trypact.outbox._subscription import Record, UnreadableMessage

if TYPE_CHECKING:
    from trypact.outbox._branches import BranchPublisher, EventPublisher
    from trypact.outbox._brokers.jetstream import (
        JetStreamPublisher,
        JetStreamSubscription,
        connect_nats,
    )
    from trypact.outbox._brokers.kafka import KafkaPublisher, KafkaSubscription
    from trypact.outbox._brokers.rabbitmq import (
        RabbitPublisher,
        RabbitSubscription,
        connect_rabbitmq,
    )
    from trypact.outbox._brokers.redis_streams import RedisPublisher, RedisSubscription
    from trypact.outbox._brokers.rocketmq import (
        RocketMqConnection,
        RocketMqPublisher,
        RocketMqSubscription,
    )
    from trypact.outbox._outbox import Count, Entry, Outbox
    from trypact.outbox._relay import Relay, RelayConfig
    from trypact.outbox._tables import outbox_table
    from trypact.outbox._transactions import transaction_message

__all__ = [
    "BranchPublisher",
    "Count",
    "Delivered",
    "Entry",
    "EventPublisher",
    "Failed",
    "JetStreamPublisher",
    "JetStreamSubscription",
    "KafkaPublisher",
    "KafkaSubscription",
    "Message",
    "Outbox",
    "PublishResult",
    "Publisher",
    "RabbitPublisher",
    "RabbitSubscription",
    "Record",
    "RedisPublisher",
    "RedisSubscription",
    "Relay",
    "RelayConfig",
    "RocketMqConnection",
    "RocketMqPublisher",
    "RocketMqSubscription",
    "Sent",
    "State",
    "Unknown",
    "UnreadableMessage",
    "connect_nats",
    "connect_rabbitmq",
    "outbox_table",
    "transaction_message",
]

__getattr__ = lazy_exports(
    __name__,
    {
        "_branches": ["BranchPublisher", "EventPublisher"],
        "_brokers.jetstream": ["JetStreamPublisher", "JetStreamSubscription", "connect_nats"],
        "_brokers.kafka": ["KafkaPublisher", "KafkaSubscription"],
        "_brokers.rabbitmq": ["RabbitPublisher", "RabbitSubscription", "connect_rabbitmq"],
        "_brokers.redis_streams": ["RedisPublisher", "RedisSubscription"],
        "_brokers.rocketmq": ["RocketMqConnection", "RocketMqPublisher", "RocketMqSubscription"],
        "_outbox": ["Count", "Entry", "Outbox"],
        "_relay": ["RelayConfig", "Relay"],
        "_tables": ["outbox_table"],
        "_transactions": ["transaction_message"],
    },
)
