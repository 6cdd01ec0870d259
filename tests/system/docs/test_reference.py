"""The reference contains all public modules of the SDK, and the whole wire contract."""

import re
from types import ModuleType

import pytest
from trypact.v1 import (
    admin_pb2,
    initiator_pb2,
    participant_pb2,
    registry_pb2,
    transaction_pb2,
)

from tests.support.repository import ROOT, files
from tests.support.sdk_reference import documented_modules

pytestmark = pytest.mark.long

REFERENCE = ROOT / "docs/reference"
# An empty package, the stubs, and the modules that Django finds by their names.
WITHOUT_PAGE = re.compile(r"trypact\.(contrib|v1|django\.(apps|models|migrations.*|management.*))")


def public_modules() -> set[str]:
    """Return the modules that have no leading underscore in any part of their path."""
    paths = (path for path in files() if path.startswith("sdk/trypact/") and path.endswith(".py"))
    names = (re.sub(r"^sdk/|(/__init__)?[.]py$", "", path).replace("/", ".") for path in paths)
    return {name for name in names if "._" not in name}


def headings(page: str) -> set[str]:
    return set(re.findall(r"^##+ (.*)$", page, re.MULTILINE))


@pytest.mark.reads_repository
def test_sdk_reference_has_a_page_for_each_public_module() -> None:
    modules = {name for name in public_modules() if not WITHOUT_PAGE.fullmatch(name)}

    assert modules == set(documented_modules())


@pytest.mark.parametrize(
    "file", [transaction_pb2, initiator_pb2, participant_pb2, registry_pb2, admin_pb2]
)
def test_protocol_reference_contains_all_definitions(file: ModuleType) -> None:
    page = (REFERENCE / "protocol.md").read_text()
    descriptor = file.DESCRIPTOR
    names = [*descriptor.message_types_by_name, *descriptor.enum_types_by_name]
    words = [
        method.name
        for service in descriptor.services_by_name.values()
        for method in service.methods
    ]
    words += [f.name for m in descriptor.message_types_by_name.values() for f in m.fields]
    words += [v.name for e in descriptor.enum_types_by_name.values() for v in e.values]

    assert {*names, *descriptor.services_by_name} <= headings(page)
    assert [word for word in words if f"* **`{word}`** (" not in page] == []
