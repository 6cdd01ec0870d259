"""Runs a command as the root of new namespaces, which is an unprivileged user of the machine.

    python unprivileged.py PROGRAMS COMMAND...

The kernel then denies the command every setting, cgroup and process of the machine. The script
itself needs root, to map the users. It gives the working directory to that user, and shows the
folder PROGRAMS in it as `programs`, because the user may be unable to enter that folder's parents.
"""

import ctypes
import os
import subprocess
import sys
from pathlib import Path

FIRST_USER = 300_000
_CLONE_NEWNS = 0x20000
_CLONE_NEWUSER = 0x10000000
_MOUNTS = """\
mount --make-rprivate /
umount --recursive /sys/fs/cgroup
mount --bind --read-only --mkdir "$0" programs
"""


def _unshare(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).unshare(namespace):
        raise OSError(ctypes.get_errno(), "cannot create a namespace")


def main(programs: str, *command: str) -> None:
    """Replace this process by the parent of the command, whose end also ends the namespaces."""
    os.chown(".", FIRST_USER, FIRST_USER)
    _unshare(_CLONE_NEWNS)
    subprocess.run(["sh", "-ec", _MOUNTS, programs], check=True)
    # Only a process outside of a user namespace may map a range of users into it.
    created, notify = os.pipe()
    if os.fork() == 0:
        os.close(notify)
        if os.read(created, 1):
            for name in ("uid_map", "gid_map"):
                Path(f"/proc/{os.getppid()}/{name}").write_text(f"0 {FIRST_USER} 65536")
        return
    _unshare(_CLONE_NEWUSER)
    os.write(notify, b"1")
    os.wait()
    os.setgroups([])
    os.setresgid(0, 0, 0)
    os.setresuid(0, 0, 0)
    namespaces = ["--net", "--mount", "--pid", "--cgroup", "--uts", "--ipc", "--mount-proc"]
    # The change of the user has cleared the signal for the parent's end.
    prefix = ["setpriv", "--pdeathsig=KILL", "unshare", *namespaces, "--kill-child"]
    os.execvp("setpriv", [*prefix, *command])


if __name__ == "__main__":
    main(*sys.argv[1:])
