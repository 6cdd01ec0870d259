"""A request with another revision of the protocol is rejected before it has an effect."""

import re

import pytest
from trypact._shared.protocol.metadata import REVISION_KEY
from trypact._shared.protocol.revision import OLDEST_REVISION, REVISION
from trypact.v1 import initiator_pb2

from tests.support.harness import Harness, branch, refused
from tests.support.http_api import ORDER, problem, serve_http
from tests.support.repository import ROOT

pytestmark = pytest.mark.long


@pytest.mark.parametrize("revision", [str(OLDEST_REVISION - 1), str(REVISION + 1), "", "new"])
async def test_each_front_rejects_a_revision_that_is_not_served(
    harness: Harness, revision: str
) -> None:
    metadata = ((REVISION_KEY, revision),)
    request = initiator_pb2.ExecuteRequest(begin={"xid": "t", "name": "order"}, branches=[branch()])
    batch = initiator_pb2.ExecuteStreamRequest(items=[{"id": 1, "execute": request}])

    with refused("UNIMPLEMENTED", "UNSUPPORTED_REVISION"):
        await harness.transactions.Execute(request, metadata=metadata)
    with refused("UNIMPLEMENTED", "UNSUPPORTED_REVISION"):
        await harness.transactions.ExecuteStream(iter([batch]), metadata=metadata).read()
    async with serve_http(harness) as http:
        rejected = await http.put(f"t?revision={revision}", json=ORDER)
        assert problem(rejected) == (400, "UNSUPPORTED_REVISION")
        assert problem(await http.get("t")) == (404, "UNKNOWN_TRANSACTION")
    assert harness.participant.calls == []


async def test_http_requires_a_revision_only_for_a_registration(harness: Harness) -> None:
    path = "../participants/limits/instances/1"
    instance = {"url": "http://127.0.0.1:1/trypact", "actions": [{"verb": "use", "kinds": ["tcc"]}]}

    async with serve_http(harness) as http:
        for query in ("", f"?revision={REVISION}", f"?until=settled&revision={REVISION}"):
            assert (await http.put(f"t{query}", json=ORDER)).json()["state"] == "confirmed"
        repeated = await http.put(f"t?revision=99&revision={REVISION}", json=ORDER)
        assert problem(repeated) == (400, "INVALID_ARGUMENT")
        assert problem(await http.put(path, json=instance)) == (400, "UNSUPPORTED_REVISION")
    assert "limits" not in harness.coordinator.registry.participants()


@pytest.mark.parametrize(
    "path",
    [
        "go/client.go",
        "java/src/main/java/trypact/client/CoordinatorHttp.java",
        "typescript/src/coordinator.ts",
    ],
)
def test_library_has_the_revision_of_the_python_sdk(path: str) -> None:
    """The tests of a library would pass with an older revision too."""
    source = (ROOT / "sdk" / path).read_text()

    assert re.findall(r'(?i)revision = "?(\d+)', source) == [str(REVISION)]
