"""The blocking and the asyncio API have the same parameters and the same documentation.

Editors and the site read docstrings from the source, so each text is written in both classes.
"""

import difflib
import inspect
import re
from typing import Any

import pytest
import trypact

# The async class, and its blocking twin.
CLASSES = [
    (trypact.Client, trypact.SyncClient),
    (trypact.Transaction, trypact.SyncTransaction),
    (trypact.JoinedTransaction, trypact.SyncJoinedTransaction),
    (trypact.AsyncPendingCompleter, trypact.PendingCompleter),
]
# Only the async `close` waits for commits.
DIFFERENT = {"Client.close"}


def public_members(cls: type) -> dict[str, Any]:
    members = {name: value for name, value in inspect.getmembers(cls) if not name.startswith("_")}
    return {name: getattr(value, "fget", value) for name, value in members.items()}


TWINS = {
    f"{async_class.__name__}.{name}": (member, public_members(sync_class).get(name))
    for async_class, sync_class in CLASSES
    for name, member in public_members(async_class).items()
} | {"OutgoingCall.begin": (trypact.OutgoingCall.begin, trypact.OutgoingCall.begin_sync)}


def parameters(function: Any) -> list[inspect.Parameter]:
    """Return the parameters without their types, because only the async `store` may be async."""
    found = inspect.signature(function).parameters.values()
    return [each.replace(annotation=each.empty) for each in found]


def assert_same_text(async_text: str, sync_text: str, name: str) -> None:
    async_lines, sync_lines = (
        re.sub(r"\b(async|await) ", "", text).splitlines() for text in (async_text, sync_text)
    )
    diff = "\n".join(difflib.unified_diff(async_lines, sync_lines, "async", "sync", lineterm=""))
    if diff:
        pytest.fail(f"change the docstrings of {name} and its sync twin together:\n{diff}", False)


@pytest.mark.parametrize(("async_class", "sync_class"), CLASSES)
def test_sync_class_has_the_members_of_the_async_class(async_class: type, sync_class: type) -> None:
    assert public_members(sync_class).keys() == public_members(async_class).keys()


@pytest.mark.parametrize("name", TWINS)
def test_sync_method_has_the_parameters_of_the_async_method(name: str) -> None:
    async_method, sync_method = TWINS[name]

    assert parameters(sync_method) == parameters(async_method), (
        f"give the synchronous version of {name} the same parameters, in the same order"
    )


@pytest.mark.parametrize("name", sorted(TWINS.keys() - DIFFERENT))
def test_sync_method_has_the_docstring_of_the_async_method(name: str) -> None:
    async_text, sync_text = (inspect.cleandoc(method.__doc__ or "") for method in TWINS[name])

    assert_same_text(async_text, sync_text, name)


@pytest.mark.parametrize("name", TWINS)
def test_method_docstring_describes_every_parameter(name: str) -> None:
    method, _ = TWINS[name]
    section = inspect.cleandoc(method.__doc__ or "").partition("Args:\n")[2].partition("\n\n")[0]

    described = re.findall(r"^    \**(\w+):", section, re.MULTILINE)

    assert described == [each.name for each in parameters(method) if each.name != "self"], (
        f"describe each parameter of {name} under `Args:`, in the order of its signature"
    )


def test_sync_client_constructor_has_the_arguments_of_the_async_client() -> None:
    async_text, sync_text = (
        text[text.index("Args:") : text.index(">>>")]
        for text in (inspect.getdoc(trypact.Client) or "", inspect.getdoc(trypact.SyncClient) or "")
    )

    assert parameters(trypact.SyncClient) == parameters(trypact.Client)
    assert_same_text(async_text, sync_text, "Client")
