"""A list of secret keys masks the same fields however it is typed, and wherever it is set.

The tests of the libraries for Go, Java and TypeScript read the same typed lists.
"""

import json
import os

import pytest
from trypact._diagnostics.masked_errors import masked
from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.settings import load_settings

from tests.support.repository import ROOT

LISTS = json.loads((ROOT / "tests/sdk/languages/redact_keys.json").read_text())
TYPED = [(typed, tuple(each["keys"])) for each in LISTS for typed in each["typed"]]
FIELDS = sorted({"note", "tax id", "tax[id]", *(key for _, keys in TYPED for key in keys)})
PAYLOAD = {name: f"<{number:02}>" for number, name in enumerate(FIELDS)}


def hidden_fields():
    """Return the fields whose values the library removes from an exception."""
    error = ValueError(" ".join(PAYLOAD.values()))
    logged = str(masked(error, [json.dumps(PAYLOAD).encode()]))
    return [name for name, value in PAYLOAD.items() if value not in logged]


def keys_of_file(folder, value):
    file = folder / "trypact.toml"
    file.write_text(f"redact-keys = {json.dumps(value)}")
    return load_settings({}, {}, file).secret_keys


@pytest.mark.parametrize(("typed", "keys"), TYPED)
def test_library_and_coordinator_split_a_typed_list_alike(typed, keys, monkeypatch, tmp_path):
    monkeypatch.setenv("TRYPACT_REDACT_KEYS", typed)

    assert hidden_fields() == [name for name in FIELDS if any(key in name for key in keys)]
    assert load_settings({}, {"TRYPACT_REDACT_KEYS": typed}).secret_keys == keys
    assert load_settings({"redact_keys": typed}, {}).secret_keys == keys
    assert keys_of_file(tmp_path, typed) == keys


def test_library_masks_keys_between_quotes_that_are_not_utf_8(monkeypatch):
    monkeypatch.setitem(
        os.environb, b"TRYPACT_REDACT_KEYS", "\u201cpassword\u201d".encode("cp1252")
    )

    assert hidden_fields() == ["password"]


def test_coordinator_accepts_an_array_of_strings_in_its_file(tmp_path):
    assert keys_of_file(tmp_path, ["PIN", "phone"]) == ("pin", "phone")
    with pytest.raises(BadSetting, match="must be a string or a list of strings, got False"):
        keys_of_file(tmp_path, False)
