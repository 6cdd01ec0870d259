"""`trypact journal test` on an unsharded keyspace, and after the moves to two and four shards."""

import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.servers.process import BIN, command_prefix
from tests.support.servers.vitess import VitessCluster
from tests.system.vitess.keyspaces import Keyspaces

pytestmark = [pytest.mark.mysql, pytest.mark.vitess, pytest.mark.soak, pytest.mark.timeout(1_800)]


@pytest.fixture(scope="module")
def keyspaces() -> Iterator[Keyspaces]:
    cluster = VitessCluster()
    try:
        yield Keyspaces(cluster)
    finally:
        cluster.remove()


@pytest.mark.parametrize("shards", [1, 2, 4])
def test_journal_passes_every_case_of_its_suite(keyspaces: Keyspaces, shards: int) -> None:
    if len(keyspaces.shards) == 1 < shards:
        keyspaces.move_to_two_shards()
    if len(keyspaces.shards) == 2 < shards:
        keyspaces.reshard()
    assert len(keyspaces.shards) == shards

    command = [*command_prefix(), BIN / "trypact", "journal", "test", keyspaces.url, "-o", "json"]
    result = subprocess.run(command, capture_output=True, text=True)

    assert result.returncode == 0, result.stderr + result.stdout
    assert {case["status"] for case in json.loads(result.stdout)} == {"passed"}
