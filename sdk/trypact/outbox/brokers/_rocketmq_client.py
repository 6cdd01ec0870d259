"""Imports Apache's client of RocketMQ without its configuration of logging.

On import, the client creates `~/logs/rocketmq_python`, which fails on a read-only file system, and
calls `logging.config.dictConfig`, which closes all log handlers of the application. It has no
option against either, so a plain logger takes the place of the module that does both.
"""

import logging
import sys
from types import ModuleType

_log_config = ModuleType("rocketmq.v5.log.log_config")
vars(_log_config)["logger"] = logging.getLogger("rocketmq-python-client")
sys.modules.setdefault(_log_config.__name__, _log_config)

from rocketmq import ClientConfiguration, Credentials, Message  # noqa: E402
from rocketmq.grpc_protocol import definition_pb2 as definitions  # noqa: E402
from rocketmq.grpc_protocol import service_pb2 as service  # noqa: E402
from rocketmq.v5.client.connection import RpcEndpoints  # noqa: E402
from rocketmq.v5.util import ClientId, MessageIdCodec, Signature  # noqa: E402

__all__ = [
    "ClientConfiguration",
    "ClientId",
    "Credentials",
    "Message",
    "MessageIdCodec",
    "RpcEndpoints",
    "Signature",
    "definitions",
    "service",
]
