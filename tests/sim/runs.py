"""The seeds of the cluster's simulations, and a runner on virtual time."""

import asyncio
import os
import random
from collections.abc import Coroutine

from trypact.testing.virtual_loop import VirtualLoop

SEEDS = int(os.environ.get("TRYPACT_SIM_SEEDS", "200")) // 10
CHUNK = 10


def run_virtual(test: Coroutine[None, None, None]) -> None:
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(random.Random(1))) as runner:
        runner.run(test)
