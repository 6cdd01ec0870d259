"""Runs a command that ends with its parent process: `exit_with_parent PARENT_PID COMMAND...`.

On Linux the kernel kills the command when the parent ends, SIGKILL included. Other systems have no
such signal, so a killed parent leaves its children running. A process of its own sets the signal,
because code between fork and exec is unsafe in a parent with threads.
"""

import ctypes
import os
import signal
import sys
from collections.abc import Sequence

_PR_SET_PDEATHSIG = 1


def exit_with_parent(command: Sequence[str]) -> list[str]:
    """Return the command line that ties a command to this process."""
    return [sys.executable, "-m", __name__, str(os.getpid()), *command]


def main() -> None:
    """Set the parent-death signal and replace this process with the command."""
    parent, command = int(sys.argv[1]), sys.argv[2:]
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        sys.exit("the parent process has already ended")
    os.execv(command[0], command)  # noqa: S606 (our own commands; there is no shell)


if __name__ == "__main__":
    main()
