"""The seam passes none of the coordinator's own types to the SDK."""

import inspect
from collections.abc import Iterator
from typing import Any, TypeAliasType, get_args, get_origin, get_type_hints

import pytest
from trypact import _coordinator as seam
from trypact_coordinator.testing.crashable_coordinator import CrashableJournal

EXPORTED = [getattr(seam, name) for name in seam.__all__]


def annotations_of(exported: Any) -> Iterator[Any]:
    """Yield the annotations of a function, or of a class and its public members."""
    yield from get_type_hints(exported).values()
    if inspect.isclass(exported):
        for name, member in inspect.getmembers(exported):
            # The SDK receives a history, but never creates one.
            is_used = not name.startswith("_") or (
                name == "__init__" and exported is not seam.History
            )
            function = getattr(member, "fget", member)
            if is_used and inspect.isfunction(function):
                yield from get_type_hints(function).values()


def classes_in(annotation: Any) -> Iterator[type]:
    if isinstance(annotation, TypeAliasType):
        yield from classes_in(annotation.__value__)
    elif inspect.isclass(origin := get_origin(annotation) or annotation):
        yield origin
    for argument in annotation if isinstance(annotation, list) else get_args(annotation):
        yield from classes_in(argument)


def internal_types(exported: Any) -> set[str]:
    return {
        each.__name__
        for each in classes_in(list(annotations_of(exported)))
        if each.__module__.startswith("trypact_coordinator") and each not in EXPORTED
    }


@pytest.mark.parametrize("name", seam.__all__)
def test_seam_has_no_internal_type_in_a_signature(name: str) -> None:
    assert internal_types(getattr(seam, name)) == set()


def test_check_finds_the_types_of_an_internal_class() -> None:
    assert {"MemoryStore", "Transaction", "Write"} <= internal_types(CrashableJournal)
