"""A running RocketMQ 5 cluster that a variable names, because no registry has its server.

TRYPACT_TEST_ROCKETMQ has the address of a proxy's gRPC port, and then that of a broker, such as
`127.0.0.1:8081,127.0.0.1:10911`. The tests create their topics and groups through the broker, and
do not delete them, so use an empty cluster without authentication.

The tests cut the connection with a TCP proxy. For that, RocketMQ's proxy must listen on 127.0.0.1,
run in the mode `cluster`, and have `"useEndpointPortFromRequest": true`.
"""

import json
import os
import socket
import struct
from typing import Any

from tests.support.servers.programs import ROCKETMQ_VARIABLE, check_marker
from tests.support.waiting import SECONDS_MAX

# Requests of the broker's own protocol, which `mqadmin` uses too.
_CREATE_TOPIC = 17
_CREATE_GROUP = 200
_READ_AND_WRITE = 6


class RocketMqServer:
    """The cluster of TRYPACT_TEST_ROCKETMQ."""

    def __init__(self) -> None:
        check_marker("rocketmq")
        self.address, self._broker = os.environ[ROCKETMQ_VARIABLE].split(",")
        self.port = int(self.address.rpartition(":")[2])

    @property
    def url(self) -> str:
        """The server's URL for the shop."""
        return f"rocketmq://{self.address}"

    def create_topics(self, *topics: str, queues: int = 1, kind: str = "FIFO") -> None:
        """Create topics, by their names in messages."""
        # Not at the top, because each test process would import the client.
        from trypact.outbox._brokers.rocketmq import rocketmq_topic

        for topic in topics:
            fields = {
                "topic": rocketmq_topic(topic),
                "defaultTopic": "TBW102",
                "readQueueNums": queues,
                "writeQueueNums": queues,
                "perm": _READ_AND_WRITE,
                "topicFilterType": "SINGLE_TAG",
                "order": "false",
                "attributes": f"+message.type={kind}",
            }
            self._request(_CREATE_TOPIC, fields)

    def create_groups(self, *names: str, is_ordered: bool = True) -> None:
        """Create consumer groups."""
        for name in names:
            group = {"groupName": name, "consumeMessageOrderly": is_ordered}
            self._request(_CREATE_GROUP, {}, json.dumps(group).encode())

    def _request(self, code: int, fields: dict[str, Any], body: bytes = b"") -> None:
        texts = {name: str(value) for name, value in fields.items()}
        header = json.dumps({"code": code, "language": "OTHER", "extFields": texts}).encode()
        sizes = struct.pack(">II", 4 + len(header) + len(body), len(header))
        host, _, port = self._broker.rpartition(":")
        with socket.create_connection((host, int(port)), SECONDS_MAX) as connection:
            connection.sendall(sizes + header + body)
            with connection.makefile("rb") as stream:
                _, header_size = struct.unpack(">II", stream.read(8))
                reply = json.loads(stream.read(header_size))
        assert reply["code"] == 0, reply
