"""Entry point of the command `trypact`. It imports no library of an extra."""

import sys

from trypact._shared.optional_imports import install_hint

from trypact_coordinator.cli.errors import FAILED, INTERRUPTED

_WSL_GUIDE = "https://learn.microsoft.com/windows/wsl/install"


def main() -> int:
    """Run the command line and return its exit code.

    Prints how to install the extra `server` if it is missing. Also handles Ctrl-C during imports.
    """
    # The coordinator needs the file locks, signals and sockets of Unix.
    if sys.platform == "win32":
        sys.stderr.write(f"error: on Windows, trypact needs WSL ({_WSL_GUIDE})\n")
        return FAILED
    try:
        from trypact_coordinator.cli.main import main as run  # noqa: PLC0415 (may fail)
    except ModuleNotFoundError as missing:
        sys.stderr.write(
            "error: the command line is not installed\n"
            f"cause: it needs {missing.name}\n"
            f"  fix: {install_hint('server')}\n"
        )
        return FAILED
    except KeyboardInterrupt:
        sys.stderr.write("interrupted\n")
        return INTERRUPTED
    return run()
