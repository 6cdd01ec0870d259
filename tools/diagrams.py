"""Generate docs/explanation/state-machines.md from the transition tables of the core."""

from collections.abc import Iterable
from enum import Enum

from trypact_coordinator.core.state_machine import (
    BRANCH,
    OPERATIONS,
    SEND,
    TRANSACTION,
    BranchTrigger,
)
from trypact_coordinator.core.transaction import (
    CANCELLABLE,
    SETTLED,
    VOTING,
    BranchState,
    Role,
    State,
)

HEAD = """# Transaction and branch state machines

The coordinator has one transition table for transactions and one for branches. A transition that is
in neither table raises `InvariantViolated`, which freezes the transaction.
The [transaction protocol](protocol.md) describes the rules.
"""

TRANSACTION_TEXT = """
## Transaction states

A transaction is undecided in `TRYING`. The decision is one compare-and-set in the journal and never
changes. A transaction is *settled* in `CONFIRMED` and `CANCELLED`: all its tcc and saga branches
are done. It is *closed* when its deliveries are done too. *Stuck*, *paused* and *frozen* are flags
of a transaction, not states.
"""

BRANCH_TEXT = """
## Branch states

All kinds of branches share one table, and each diagram shows the part that one kind can reach. An
arrow from a state to itself is a retry. The diagrams omit `SKIPPED`: after the decision, an
operator can skip any branch that is not settled.
"""

ROLE_TEXT = {
    Role.TCC: ("tcc", "Try reserves. Confirm uses the reservation, and Cancel releases it."),
    Role.SAGA: (
        "saga",
        "Try does the work, and Cancel compensates it in the reverse order of the steps.",
    ),
    Role.MESSAGE: (
        "message",
        "Delivered after the decision, and retried until it is acknowledged.",
    ),
    Role.NOTICE: (
        "notice",
        "Delivered after the decision, and given up after a refusal or a limited number of calls.",
    ),
    Role.PIVOT: (
        "saga: the pivot",
        "The answer to its Try is the decision. The Try is retried until it is answered.",
    ),
    Role.RETRIABLE: (
        "saga: a step after the pivot",
        "Tried after Confirm, and retried until it succeeds. It is never called after Cancel.",
    ),
}


def page() -> str:
    """Return the whole page."""
    parts = [HEAD, TRANSACTION_TEXT, diagram(TRANSACTION.items(), State.TRYING, _terminal(State))]
    parts.append(BRANCH_TEXT)
    for role, (title, text) in ROLE_TEXT.items():
        edges = edges_of(role)
        parts.append(f"\n### {title}\n\n{text}\n")
        parts.append(diagram(edges, BranchState.REGISTERED, SETTLED))
    return "".join(parts)


def edges_of(role: Role) -> list[tuple[tuple[BranchState, BranchTrigger], BranchState]]:
    """Return the transitions that one role can reach, except `SKIPPED`."""
    triggers = triggers_of(role)
    reached = {BranchState.REGISTERED}
    edges = [(pair, to) for pair, to in BRANCH.items() if pair[1] in triggers]
    for _ in BranchState:
        reached |= {to for (state, _), to in edges if state in reached}
    return [((state, trigger), to) for (state, trigger), to in edges if state in reached]


def triggers_of(role: Role) -> set[BranchTrigger]:
    """Return the triggers of one role, except SKIP."""
    operations = OPERATIONS[role]
    triggers = {SEND[operation] for operation in operations if operation}
    triggers.add(BranchTrigger.DONE if role is Role.RETRIABLE else BranchTrigger.OK)
    if role in VOTING:
        triggers |= {BranchTrigger.REFUSED, BranchTrigger.RELEASE}
        if role in CANCELLABLE:
            triggers.add(BranchTrigger.MAY_HAVE_BEEN_SENT)
        if not operations.on_confirm:
            triggers.add(BranchTrigger.KEEP)
    elif role is Role.RETRIABLE:
        triggers.add(BranchTrigger.RELEASE)
    else:
        triggers.add(BranchTrigger.NOT_APPLICABLE)
        if role is Role.NOTICE:
            triggers.add(BranchTrigger.GIVE_UP)
    return triggers


def diagram(
    edges: Iterable[tuple[tuple[Enum, Enum], Enum]], start: Enum, final: Iterable[Enum]
) -> str:
    """Return one Mermaid state diagram."""
    edges = list(edges)
    reached = {to for _, to in edges} | {start}
    lines = ["\n```mermaid", "stateDiagram-v2", f"    [*] --> {start.name}"]
    lines += [f"    {state.name} --> {to.name}: {trigger.value}" for (state, trigger), to in edges]
    ends = sorted((state for state in final if state in reached), key=lambda state: state.value)
    lines += [f"    {state.name} --> [*]" for state in ends]
    return "\n".join([*lines, "```\n"])


def _terminal(states: type[State]) -> list[State]:
    nonterminal = {state for state, _ in TRANSACTION}
    return [state for state in states if state not in nonterminal]
