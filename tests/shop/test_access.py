"""The table of rights allows exactly the actions, topics and methods that the code uses."""

import re
from importlib import import_module
from pathlib import Path

import pytest
from trypact_shop import seed
from trypact_shop.access import RIGHTS, STOREFRONT, methods_of
from trypact_shop.contracts.business import STOCK
from trypact_shop.credentials import token_path, write_secret
from trypact_shop.credentials.keys import METADATA_KEY, load_keys, write_keys
from trypact_shop.runtime.process.endpoints import ENDPOINTS

from tests.support.shop.methods import SHOP, all_methods

pytestmark = pytest.mark.long

CONTRACTS = {path.stem for path in (SHOP / "contracts").glob("*.py")}
# The code that adds the action of an order type as a branch, and the steps that it uses.
STEPS = {
    "sale.submit(": ("reserve", "deliver"),
    "sale.deliver(": ("deliver",),
    "sale.release(": ("release",),
    "self.take_back": ("take_back",),
}


def code_of(package: str) -> str:
    folder = SHOP / "participants" / package if package in ENDPOINTS else SHOP / package
    return "\n".join(path.read_text() for path in folder.rglob("*.py"))


def flows_of(service: str) -> list[str]:
    """Return the code of the flows that a service creates."""
    own = code_of(service)
    return [
        code
        for code in (path.read_text() for path in (SHOP / "flows").glob("*.py"))
        for flow in re.findall(r"^class (\w+(?=\(Flow\))|Submit\b)", code, re.MULTILINE)
        if re.search(rf"flows\.\w+ import (?:[^\n]*|\([^)]*)\b{flow}\b", own)
        and re.search(rf"\b{flow}\(", own)
    ]


def names_in(code: str) -> set[str]:
    """Return the actions and topics that code names as `contract.CONSTANT`."""
    values = [
        getattr(import_module(f"trypact_shop.contracts.{module}"), constant)
        for module, constant in re.findall(r"\b(\w+)\.([A-Z_]+)\b", code)
        if module in CONTRACTS
    ]
    return {getattr(value, "name", value) for value in values}


def used_scopes(service: str) -> set[str]:
    flows = "\n".join(flows_of(service))
    prefixes = {f"{name}-" for name in re.findall(r'^    name = "(.+)"', flows, re.MULTILINE)}
    if service == "dispatch":
        flows = (SHOP / "participants/dispatch/jobs.py").read_text()
    prefixes |= set(re.findall(r'(?:return |xid ?= ?)f"([a-z]+-)\{order_id\}', flows))
    if "give_back(" in flows:
        flows += (SHOP / "flows/give_back.py").read_text()
    named = names_in(flows) | ({"notification.send"} if "self.sms(" in flows else set())
    steps = [step for code, steps in STEPS.items() if code in flows for step in steps]
    named |= {getattr(each, step) for each in (STOCK, *seed.ORDER_TYPES) for step in steps}
    topics = names_in(" ".join(re.findall(r"\.subscribe\((topics\.\w+)", code_of(service))))
    return {
        f"participant:{service}",
        *(f"initiator:{name}" for name in named if name),
        *(f"subscriber:{topic}" for topic in topics),
        *(f"xid:{prefix}" for prefix in prefixes),
    }


@pytest.mark.parametrize("service", ENDPOINTS)
def test_rights_have_exactly_the_scopes_that_a_service_uses(service: str) -> None:
    assert set(RIGHTS[service].scopes.split()) == used_scopes(service)


# The operator is not listed, because `trypact shop call` takes its methods from the table.
@pytest.mark.parametrize("caller", [*ENDPOINTS, STOREFRONT])
def test_rights_have_exactly_the_methods_that_a_caller_uses(caller: str) -> None:
    used = set(re.findall(r"\.([A-Z]\w+)\(", code_of(caller)))

    assert methods_of(caller) == {name for name in all_methods() if name.partition(".")[2] in used}


def test_rights_give_each_action_and_topic_one_initiator() -> None:
    scopes = [scope for rights in RIGHTS.values() for scope in rights.scopes.split()]
    named = [scope for scope in scopes if scope.startswith("initiator:")]

    assert {scope for scope in named if named.count(scope) > 1} == set()


def test_rights_give_each_method_a_caller() -> None:
    assert set().union(*map(methods_of, RIGHTS)) == set(all_methods())


@pytest.mark.parametrize("deleted", ["token", "keys.json"])
def test_keys_that_a_service_knows_are_replaced_when_one_of_its_files_is_deleted(
    tmp_path: Path, deleted: str
) -> None:
    def write() -> dict[tuple[str, str], str]:
        write_keys(tmp_path)
        keys = {name: load_keys(name, tmp_path) for name in RIGHTS}
        sent = {(name, at): key for name in keys for at, key in keys[name].sends.items()}
        assert all(keys[at].caller_of({METADATA_KEY: sent[name, at]}) == name for name, at in sent)
        assert sum(len(each.accepts) for each in keys.values()) == len(sent)
        return sent

    for name in RIGHTS:
        write_secret(token_path(tmp_path, name), b"token")
    before = write()
    (tmp_path / "order" / deleted).unlink()

    replaced = {pair for pair, key in write().items() if key != before[pair]}
    assert replaced == {pair for pair in before if "order" in pair}
