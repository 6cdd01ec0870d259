"""Record the stable names of docs/how-to/upgrade.md: `python -m tools.stable_names`.

`make docs` does not run it, so that a name never enters or leaves the record by accident.
"""

import re
from collections.abc import Iterator
from pathlib import Path

import click
import griffe
from trypact_coordinator.cli.main import cli
from trypact_coordinator.settings import FIELDS, variable_of

from tools.internal_members import OmitInternalMembers

ROOT = Path(__file__).resolve().parent.parent
RECORD = ROOT / "docs/reference/stable-names.txt"
HEAD = "# The stable names of upgrade.md, written by `python -m tools.stable_names`."
# Applications only receive objects of these classes, so their constructors are not stable.
CREATED_BY_THE_SDK = {
    "AsyncPendingCompleter", "Branch", "Call", "CaseResult", "Fence", "JoinedTransaction",
    "Outcome", "OutgoingCall", "ParticipantServer", "PendingCompleter", "Report", "Script",
    "SyncEnvironment", "SyncJoinedTransaction", "SyncTransaction", "Transaction",
    "ExternalSteps", "UnreadableMessage",
}  # fmt: skip
# The code builds these names from parts, so a search does not find them.
COMPOSED_VARIABLES = {
    "TRYPACT_DATABASE_PASSWORD_FILE",
    "TRYPACT_INBOX_DATABASE",
    "TRYPACT_OUTBOX_DATABASE",
    *map(variable_of, FIELDS),
}
# The first is for our own crash tests, and the second is only a prefix.
INTERNAL_VARIABLES = {"TRYPACT_FAILPOINT", "TRYPACT_PARTICIPANT"}


def lines() -> list[str]:
    return [HEAD, *python_names(), *commands(cli, "trypact"), *variables()]


def python_names() -> Iterator[str]:
    extensions = griffe.load_extensions(OmitInternalMembers)
    package = griffe.load("trypact", search_paths=[ROOT / "sdk"], extensions=extensions)
    for path in sorted(page.stem for page in ROOT.glob("docs/reference/sdk/*.md")):
        for name, member in sorted(package.modules_collection[path].members.items()):
            if member.is_public and not name.startswith("_") and not member.is_module:
                yield from described(f"{path}.{name}", member)


def described(path: str, value: griffe.Object) -> Iterator[str]:
    """Yield a name with its arguments; for a class, also its attributes and its methods."""
    if not value.is_class:
        yield path + arguments(value)
        return
    members = {name: each for name, each in sorted(value.all_members.items()) if name[0] != "_"}
    constructor = None if value.name in CREATED_BY_THE_SDK else value.all_members.get("__init__")
    yield path + (arguments(constructor) if constructor else "")
    if attributes := [f".{name}" for name, each in members.items() if not each.is_function]:
        yield "    " + " ".join(attributes)
    yield from (
        f"    .{name}{arguments(each)}" for name, each in members.items() if each.is_function
    )


def arguments(value: griffe.Object) -> str:
    if not value.is_function:
        return ""
    stars = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}
    names: list[str] = []
    for each in value.parameters:
        if each.name in ("self", "cls") or each.name.startswith("_"):
            continue
        if each.kind is griffe.ParameterKind.keyword_only and "*" not in "".join(names):
            names.append("*")
        names += unpacked_keywords(value, each) or [stars.get(each.kind, "") + each.name]
    return f"({', '.join(names)})"


def unpacked_keywords(function: griffe.Object, parameter: griffe.Parameter) -> list[str]:
    """Return the keys of the TypedDict in `**options: Unpack[...]`; none for another parameter."""
    if not str(parameter.annotation).startswith("Unpack["):
        return []
    return list(function.modules_collection[parameter.annotation.slice.canonical_path].members)


def commands(command: click.Command, path: str) -> Iterator[str]:
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in sorted(set(command.list_commands(context)) - {"shop"}):
            yield from commands(command.get_command(context, name), f"{path} {name}")
        return
    positional = [each.name.upper() for each in command.params if isinstance(each, click.Argument)]
    options = [each for each in command.params if isinstance(each, click.Option)]
    flags = sorted(flag for each in options if not each.hidden for flag in each.opts)
    yield " ".join([path, *positional, *flags])


def variables() -> list[str]:
    files = [*ROOT.glob("sdk/trypact/**/*.py"), *ROOT.glob("coordinator/**/*.py")]
    found = {name for file in files for name in re.findall(r'"(TRYPACT_\w+)"', file.read_text())}
    return sorted((found | COMPOSED_VARIABLES) - INTERNAL_VARIABLES)


if __name__ == "__main__":
    RECORD.write_text("\n".join(lines()) + "\n")
