"""Reserves ports, so that a process can restart at the same address.

Another demo on the same machine must not use the ports while a process restarts. So a UDP socket of
the same number claims each port. The kernel closes it when the demo ends, even after a crash.
"""

import socket

from trypact_shop.demo.processes import ChildFailed

# Below the kernel's ports for outgoing connections.
_PORTS = range(20_000, 32_000)


class Ports:
    """Free ports of 127.0.0.1, reserved until `close`.

    Raises ChildFailed if there are not enough.
    """

    def __init__(self, count: int) -> None:
        self._claims: list[socket.socket] = []
        self.numbers: list[int] = []
        for port in _PORTS:
            if len(self.numbers) == count:
                return
            check = _claimed(port)
            if check is not None:
                self._claims.append(check)
                self.numbers.append(port)
        self.close()
        raise ChildFailed(f"no {count} free ports from {_PORTS.start} to {_PORTS.stop}")

    def close(self) -> None:
        """Release the ports."""
        for check in self._claims:
            check.close()


def _claimed(port: int) -> socket.socket | None:
    check = socket.socket(type=socket.SOCK_DGRAM)
    try:
        check.bind(("127.0.0.1", port))
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
    except OSError:
        check.close()
        return None
    return check
