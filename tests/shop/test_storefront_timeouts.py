"""The deadlines that the services receive from the storefront."""

from typing import Any

import grpc.aio
import pytest
from trypact_shop.credentials import FOLDER_VARIABLE
from trypact_shop.runtime.process.endpoints import environment_variable
from trypact_shop.storefront.services import Services
from trypact_shop.v1 import member_pb2, member_pb2_grpc

from tests.support.shop.keys import credentials

pytestmark = pytest.mark.long


async def test_storefront_call_has_the_default_timeout_or_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    remaining_s = []

    class Recorder(member_pb2_grpc.MemberServiceServicer):
        async def SignIn(self, request: Any, context: Any) -> Any:  # noqa: N802
            remaining_s.append(context.time_remaining())
            return member_pb2.SignInResponse()

    server = grpc.aio.server()
    member_pb2_grpc.add_MemberServiceServicer_to_server(Recorder(), server)
    port = server.add_insecure_port("127.0.0.1:0")
    monkeypatch.setenv(environment_variable("member"), f"127.0.0.1:{port}")
    monkeypatch.setenv(FOLDER_VARIABLE, str(credentials()))
    await server.start()
    try:
        async with Services() as services:
            await services.member.SignIn(member_pb2.SignInRequest())
            await services.member.SignIn(member_pb2.SignInRequest(), timeout=600)
    finally:
        await server.stop(None)

    by_default, own = remaining_s
    assert by_default < 30 < own
