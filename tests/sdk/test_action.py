"""`Action`: a value with a checked name."""

from dataclasses import FrozenInstanceError, dataclass
from typing import Any

import pytest
from trypact._action import Action


@dataclass
class Reserve:
    sku: str


def test_action_has_participant_verb_and_types() -> None:
    action = Action("inventory.reserve", request=Reserve, result=int)

    assert (action.participant, action.verb) == ("inventory", "reserve")
    assert (action.request, action.result) == (Reserve, int)
    assert action == Action("inventory.reserve", request=Reserve, result=int)
    assert action != Action("inventory.reserve", request=Reserve)
    assert len({action, Action("inventory.reserve", request=Reserve, result=int)}) == 1


def test_action_result_type_defaults_to_none() -> None:
    assert Action("inventory.reserve", request=Reserve).result is type(None)


def test_action_is_immutable() -> None:
    action: Any = Action("inventory.reserve", request=Reserve)
    with pytest.raises(FrozenInstanceError):
        action.name = "inventory.release"


@pytest.mark.parametrize("name", ["", "reserve", "Inventory.reserve", "a.b.c", "a.", ".b", 7])
def test_action_rejects_invalid_name(name: Any) -> None:
    with pytest.raises(ValueError, match=r"two lower-case words, 'participant\.verb'"):
        Action(name, request=Reserve)
