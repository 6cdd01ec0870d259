"""Generate the command-line reference.

`docs/reference/commands.md` lists every command with its options, from the `--help` texts. A
command or an option without help fails the build.
"""

import sys
from collections.abc import Iterator
from inspect import cleandoc

import click
from definition_list import definition
from trypact_coordinator.cli.main import cli

HEAD = """\
# CLI command reference

All commands of `trypact` with the texts of `--help`. [Command line](cli.md) describes exit codes,
output formats and common options. The flags of `serve` and `dev` can also be set in a file or in
the environment: see [Configuration](configuration.md).

"""


def commands(command: click.Command, context: click.Context) -> Iterator[click.Context]:
    """Yield the contexts of all commands below `command`, without groups, in the order of help."""
    if not isinstance(command, click.Group):
        yield context
        return
    for name in command.list_commands(context):
        below = command.get_command(context, name)
        if below is not None:
            yield from commands(below, click.Context(below, parent=context, info_name=name))


def section(context: click.Context) -> str:
    command, name = context.command, context.command_path
    if not command.help:
        sys.exit(f"{name} has no help: give its function a docstring")
    usage = " ".join([name, *command.collect_usage_pieces(context)])
    text = cleandoc(command.help).replace("\b\n", "")
    options = [each for each in command.params if isinstance(each, click.Option)]
    entries = "".join(entry(context, option) for option in options if not option.hidden)
    return f"## {name}\n\n{text}\n\n```text\n{usage}\n```\n{entries}"


def entry(context: click.Context, option: click.Parameter) -> str:
    record = option.get_help_record(context)
    if record is None or not getattr(option, "help", None):
        sys.exit(f"{context.command_path} {option.opts[0]} has no help")
    flags, meaning = (" ".join(text.split()) for text in record)
    # Markdown would take "[default 50] [x>=1]" for a link.
    return definition(flags, "", meaning.replace("] [", "; "))


def page() -> str:
    found = commands(cli, click.Context(cli, info_name="trypact"))
    return HEAD + "\n".join(map(section, found)).rstrip("\n") + "\n"
