"""The key with which the routes of a process verify calls, if the process registers itself."""

from trypact._participant.calls.coordinator_clock import CoordinatorClock


class RegisteredKey:
    """Passes the results of heartbeats from `HttpInstance` to the routes of a participant.

    Attributes:
        is_expected: whether the process has begun to register.
        value: the call key; empty before the registration, and after its token was rejected.
        clock: the coordinator's clock, which counts as equal until a heartbeat has measured it.
    """

    def __init__(self) -> None:
        self.is_expected = False
        self.value = b""
        self.clock = CoordinatorClock()

    def set(self, key: str) -> None:
        """Verify calls with this key from now on."""
        self.value = key.encode()
