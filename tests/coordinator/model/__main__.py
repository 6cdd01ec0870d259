"""`python -m tests.coordinator.model [--branches 4] [--only NAME]`: explore all configurations."""

import argparse
import sys
import time
from typing import Any

from tests.coordinator.model.configurations import (
    configurations,
    failing_pivot_models,
    joined_calls_models,
    local_commit_models,
    lost_history_models,
    ownership_models,
    payment_models,
    restore_models,
)
from tests.coordinator.model.explorer import Explorable, explore
from tests.coordinator.model.protocol import Model
from tests.coordinator.model.world import Violation


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--branches", type=int, choices=(3, 4), default=3)
    parser.add_argument("--only", default="", help="only configurations whose name contains NAME")
    arguments = parser.parse_args()
    total, began = 0, time.monotonic()
    protocol = {n: Model(c) for n, c in configurations(arguments.branches).items()}
    models: dict[str, Explorable[Any]] = {
        **protocol,
        **lost_history_models(),
        **local_commit_models(),
        **failing_pivot_models(),
        **payment_models(arguments.branches),
        **restore_models(),
        **joined_calls_models(),
        **ownership_models(arguments.branches),
    }
    for name, model in models.items():
        if arguments.only not in name:
            continue
        started = time.monotonic()
        print(f"{name}: ", end="", flush=True)
        try:
            total += explore(model, log=lambda line: print(line, end="")).states
        except Violation as violation:
            print(f"\n{violation}", file=sys.stderr)
            return 1
        print(f" in {time.monotonic() - started:.1f} s")
    print(f"{total} states in {time.monotonic() - began:.1f} s; all invariants hold")
    return 0


if __name__ == "__main__":
    sys.exit(main())
