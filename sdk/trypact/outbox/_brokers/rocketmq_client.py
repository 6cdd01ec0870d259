"""Imports Apache's client of RocketMQ at its first use, without its configuration of logging.

On import, the client creates `~/logs/rocketmq_python`, which fails on a read-only file system, and
calls `logging.config.dictConfig`, which closes all log handlers of the application. It has no
option against either, so a plain logger takes the place of the module that does both.

Importing trypact must not change another library, so this happens only when an attribute of this
module is read, as `RocketMqConnection` does when it is created.
"""

import logging
import sys
from functools import cache
from importlib.util import find_spec
from types import ModuleType, SimpleNamespace
from typing import Any

if find_spec("rocketmq") is None:
    raise ModuleNotFoundError("No module named 'rocketmq'", name="rocketmq")


def __getattr__(name: str) -> Any:
    # Python and its tools probe each module for attributes such as `__path__`.
    if name.startswith("_"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(_import_client(), name)


@cache
def _import_client() -> SimpleNamespace:
    log_config = ModuleType("rocketmq.v5.log.log_config")
    vars(log_config)["logger"] = logging.getLogger("rocketmq-python-client")
    sys.modules.setdefault(log_config.__name__, log_config)

    from rocketmq import ClientConfiguration, Credentials, Message
    from rocketmq.grpc_protocol import definition_pb2, service_pb2
    from rocketmq.v5.client.connection import RpcEndpoints
    from rocketmq.v5.util import ClientId, MessageIdCodec, Signature

    return SimpleNamespace(
        ClientConfiguration=ClientConfiguration,
        ClientId=ClientId,
        Credentials=Credentials,
        Message=Message,
        MessageIdCodec=MessageIdCodec,
        RpcEndpoints=RpcEndpoints,
        Signature=Signature,
        definitions=definition_pb2,
        service=service_pb2,
    )
