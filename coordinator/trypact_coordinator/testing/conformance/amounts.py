"""The case that sends amounts with more and more decimal places.

A participant in another process does not reveal the places that it declares, but it refuses an
amount that has more. So the case tries each number of places, and requires that the database keeps
every amount that the action accepts. The last digit is a 5, which a database rounds in the same
direction for the Try and for its Cancel.
"""

# ruff: noqa: D401 - the docstring is a description for the report

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from typing import Any

from trypact_coordinator.core.comparison import is_json
from trypact_coordinator.core.events import Ok, Pending
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.testing.conformance.case_run import (
    CANCEL_MUST,
    Branch,
    CaseRun,
    Failed,
    NotApplicable,
    NotChecked,
)
from trypact_coordinator.testing.conformance.state_numbers import Position, changes

# The places that are tried if the declared ones are unknown: one more than a column of bitcoin has.
UNDECLARED_PLACES = 9
# The most places that a column of MySQL can have.
_DECLARED_PLACES_MAX = 30

ROUNDED = (
    "The action accepts an amount with more decimal places than its database keeps, so a Cancel "
    "can return a different amount than its Try took. Declare the scale of the column with "
    "`Places` in Python, and refuse further places in the Try in other languages. The probe must "
    "read all places."
)
_NO_AMOUNT = "the payload has no decimal amount; if the action accepts any, write it as in 1.00"
_NOT_SEEN = "supply a payload whose amount may vary, and a probe that shows the amount"

# A string or a number of JSON. A key is followed by a colon.
_TOKEN = re.compile(r'"(?:[^"\\]|\\.)*"(?:\s*:)?|-?\d[\d.eE+-]*')
_NUMBER = re.compile(r'"?(?P<whole>-?\d+)(?:\.(?P<fraction>\d+))?"?')


@dataclass(frozen=True)
class _Field:
    """A number in the payload, which may be written as a string."""

    # Its index among the payload's numbers.
    index: int

    def match(self, payload: bytes) -> re.Match[str] | None:
        """Return the number in a payload; None if the payload has fewer numbers."""
        numbers = _numbers(payload)
        return numbers[self.index] if self.index < len(numbers) else None

    def amount(self, payload: bytes) -> Decimal:
        """Return the number's size."""
        number = self.match(payload)
        return Decimal(number[0].strip('"-') if number else 0)

    def with_places(self, payload: bytes, places: int) -> bytes:
        """Return the payload with a 5 as the last of so many places; unchanged for 0 places."""
        if not places or not (number := self.match(payload)):
            return payload
        kept = (number["fraction"] or "").ljust(places, "0")[: places - 1]
        quote = '"' if number[0].startswith('"') else ""
        changed = f"{quote}{number['whole']}.{kept}5{quote}"
        return (number.string[: number.start()] + changed + number.string[number.end() :]).encode()


async def decimal_places(case: CaseRun) -> None:
    """The database keeps each decimal place of an accepted amount."""
    fields = dict(_amounts(case.branch().payload, case.subject.fits_request))
    if not fields:
        raise NotApplicable(_NO_AMOUNT)
    case.require_visible(case.first_operation)
    checked = [await _check(case, field, places) for field, places in fields.items()]
    if not any(checked):
        raise NotChecked(_NOT_SEEN, "decimal-places")


def _numbers(payload: bytes) -> list[re.Match[str]]:
    text = payload.decode() if is_json(payload) else ""
    found = (_NUMBER.fullmatch(text, *token.span()) for token in _TOKEN.finditer(text))
    return [number for number in found if number]


def _amounts(payload: bytes, fits_request: Callable[[bytes], bool]) -> Iterator[tuple[_Field, int]]:
    """Yield each field that declares places or has a fraction, with the places to try."""
    for index, number in enumerate(_numbers(payload)):
        field = _Field(index)
        for places in range(_DECLARED_PLACES_MAX + 1):
            if not fits_request(field.with_places(payload, places + 1)):
                if places:
                    yield field, places
                break
        else:
            if number["fraction"]:
                yield field, UNDECLARED_PLACES


async def _check(case: CaseRun, field: _Field, places_max: int) -> bool:
    """Send an amount for each number of places. Return whether any could have shown a fault."""
    has_cancel = case.subject.has_cancel
    # The numbers of the business state that each accepted call has changed by its amount.
    balances: set[Position] | None = None
    amounts: set[Decimal] = set()
    # A probe that is the same after each Try does not read the amount.
    tried_states: set[str] = set()
    state = await case.business_state()
    for places in range(places_max + 1):
        branch = case.branch(payload=partial(_payload, case, field, places))
        case.trace[:] = [f"the payload is {branch.payload.decode(errors='replace')}"]
        before, amount = state, field.amount(branch.payload)
        is_accepted = await _send(case, branch)
        after = state = await case.business_state() if is_accepted else before
        if has_cancel:
            await case.expect_ok(Operation.CANCEL, branch, CANCEL_MUST)
            await case.expect_state(state := before, ROUNDED)
        if not is_accepted:
            continue
        exact = _changed_by(amount, before, after)
        # After a single amount, a number may have changed by it only by chance.
        if balances and len(amounts) > 1 and not balances & exact:
            case.trace.append(f"the business state changed from {before!r} to {after!r}")
            raise Failed(ROUNDED)
        balances = exact if balances is None else balances & exact
        amounts.add(amount)
        tried_states.add(repr(after))
    return len(amounts) > 1 and (len(tried_states) > 1 if has_cancel else bool(balances))


def _payload(case: CaseRun, field: _Field, places: int, number: int) -> bytes:
    return field.with_places(case.subject.payload(number), places)


async def _send(case: CaseRun, branch: Branch) -> bool:
    """Return whether the action accepts a branch. It may refuse the amount, or fail."""
    answer = await case.call(case.first_operation, branch)
    if isinstance(answer, Pending) and not case.subject.has_cancel:
        await case.begin(branch)
        return True
    return isinstance(answer, Ok)


def _changed_by(amount: Decimal, before: Any, after: Any) -> set[Position]:
    """Return the numbers that have changed by an amount, apart from the noise of floats."""
    last_place = Decimal(1).scaleb(min(int(amount.as_tuple().exponent), -4))
    return {at for at, by in changes(before, after).items() if abs(abs(by) - amount) < last_place}
