"""The selection of a coordinator among several addresses, in virtual time."""

import random

import pytest
import trypact
from trypact import errors
from trypact._client import rpc
from trypact._client.routes import LIFETIME_S, RECONNECT_INTERVAL_S, Routes
from trypact._client.rpc import RpcFailure
from trypact.v1 import initiator_pb2

from tests.sdk.client.scripted_rpc import DOWN, NO_CONNECTION, OVERLOADED, Script, refusal

REQUEST = initiator_pb2.GetRequest(xid="17")
REPLY = initiator_pb2.GetResponse()
STOPPING = refusal("SHUTTING_DOWN", "UNAVAILABLE")
TAKEOVER = RpcFailure("UNAVAILABLE", "no holder", "HELD_ELSEWHERE", retry_after=0.2)


def get(script: Script, times: int = 1, endpoint: str = "a:1,b:2,c:3") -> Script:
    rpc_client = script.rpc_client(endpoint=endpoint)
    for _ in range(times):
        script.run(rpc_client.call(rpc.GET, REQUEST))
    return script


def test_clients_start_at_random_addresses() -> None:
    seeded = random.Random(1).random
    starts = [Routes("a:1,b:2,c:3", 0.0, seeded).current(0.0).address for _ in range(300)]

    assert all(80 < starts.count(address) < 120 for address in ("a:1", "b:2", "c:3"))


@pytest.mark.parametrize("failure", [NO_CONNECTION, DOWN, STOPPING])
def test_client_moves_to_the_next_address_at_once_and_stays(failure: RpcFailure) -> None:
    script = get(Script([failure, REPLY]), times=2)

    assert script.addresses == ["a:1", "b:2", "b:2"]
    assert script.now == 0.0


def test_client_waits_after_all_addresses_have_failed() -> None:
    script = get(Script([DOWN] * 6 + [REPLY]))

    assert script.addresses == ["a:1", "b:2", "c:3"] * 2 + ["a:1"]
    assert script.sleeps == [0.0, 0.0, 0.05, 0.0, 0.0, 0.1]


def test_request_of_an_unavailable_transaction_tries_other_addresses_alone() -> None:
    script = get(Script([TAKEOVER, TAKEOVER, REPLY]), times=2)

    assert script.addresses == ["a:1", "b:2", "c:3", "a:1"]
    assert script.sleeps == [0.2, 0.2]


def test_overloaded_coordinator_is_not_left() -> None:
    script = get(Script([OVERLOADED, REPLY]))

    assert script.addresses == ["a:1", "a:1"]
    assert script.now == 0.55


def test_client_moves_after_some_minutes() -> None:
    script = Script([REPLY])
    rpc_client = script.rpc_client(endpoint="a:1,b:2,c:3")
    for _ in range(5):
        script.run(rpc_client.call(rpc.GET, REQUEST))
        script.now += LIFETIME_S

    assert script.addresses == ["a:1", "a:1", "b:2", "b:2", "c:3"]


def test_connection_to_a_stopping_coordinator_is_replaced_if_the_address_is_the_same() -> None:
    script = Script([STOPPING, REPLY], now=0.0)
    rpc_client = script.rpc_client()
    script.now += RECONNECT_INTERVAL_S
    script.run(rpc_client.call(rpc.GET, REQUEST))

    first, second = (send.route for send in script.sent)
    assert (first.address, first.retired) == (second.address, True)
    assert second is not first


def test_connections_to_one_name_are_not_replaced_more_often_than_the_interval() -> None:
    script = get(Script([STOPPING] * 5 + [REPLY]), endpoint="coordinator:7000")

    assert script.now == pytest.approx(1.55)
    assert len({send.route for send in script.sent}) == 2


@pytest.mark.parametrize("endpoint", ["a:1,", ",a:1", "a:1;b:2", "a:1,b"])
def test_client_rejects_an_invalid_address_among_several(endpoint: str) -> None:
    with pytest.raises(errors.InvalidRequest, match="coordinator must be HOST:PORT"):
        trypact.Client(endpoint)
