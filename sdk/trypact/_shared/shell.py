"""Writes the commands that messages and pages suggest, so that they can be pasted into a shell."""

import shlex


def command_line(command: str, *ids: str, options: str = "") -> str:
    """Return a command of `trypact` for ids that users have chosen.

    >>> command_line("tx retry", "order-1", options="--reason ...")
    'trypact tx retry order-1 --reason ...'
    >>> command_line("tx retry", "-$x", options="--reason ...")
    "trypact tx retry --reason ... -- '-$x'"
    """
    if any(each.startswith("-") for each in ids):
        words = [options, "--", shlex.join(ids)]
    else:
        words = [shlex.join(ids), options]
    return " ".join(["trypact", command, *filter(None, words)])
