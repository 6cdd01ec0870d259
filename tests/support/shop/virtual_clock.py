"""A clock for the gateway whose waits take no time."""


class VirtualClock:
    """A sleep only advances the time."""

    def __init__(self) -> None:
        self.sleeps: list[float] = []

    def now(self) -> float:
        return 1_800_000_000.0 + sum(self.sleeps)

    async def sleep(self, seconds: float) -> None:
        self.sleeps.append(seconds)
