"""Stops and starts services of `trypact shop up` for the storefront.

The storefront inherits one end of a socket pair from that command, so no address accepts these
requests. A request is a line such as "stop balance", and its answer has the states as JSON.
"""

import asyncio
import json
import socket
import threading

# The number of the inherited file descriptor.
CONTROL_VARIABLE = "TRYPACT_SHOP_CONTROL_FD"
# Each has a process of its own, and the pages of sign-in and orders work without it.
SERVICES = ("balance", "inventory")
ACTIONS = ("stop", "start")


class Control:
    """The storefront's end of the connection."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._answers = connection.makefile()
        self._lock = threading.Lock()

    async def states(self) -> dict[str, str]:
        """Return "running", "starting" or "stopped" for each of SERVICES."""
        return await asyncio.to_thread(self._request, "states")

    async def change(self, action: str, service: str) -> None:
        """Kill one of SERVICES, or start it without waiting until it runs."""
        await asyncio.to_thread(self._request, f"{action} {service}")

    def _request(self, line: str) -> dict[str, str]:
        with self._lock:
            self._connection.sendall(f"{line}\n".encode())
            return dict(json.loads(self._answers.readline()))
