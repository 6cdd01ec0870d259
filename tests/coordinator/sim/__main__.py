"""`python -m tests.coordinator.sim --seed N [--count K] [OPTION] [--verbose]`: run seeds.

Prints the traces of failed ones.
"""

import argparse
import subprocess
import sys
import time

from tests.coordinator.sim.cluster import ClusterSimulation
from tests.coordinator.sim.failing_pivots import FailingPivots, FailingPivotsInCluster
from tests.coordinator.sim.flash_sales import FLASH_SALES
from tests.coordinator.sim.joined_calls import JoinedCalls, JoinedCallsInCluster
from tests.coordinator.sim.late_subscribers import LateSubscriber, LateSubscriberInCluster
from tests.coordinator.sim.lost_commits import LostCommits
from tests.coordinator.sim.oracle import OracleFailed
from tests.coordinator.sim.payments import Payments, PaymentsInCluster
from tests.coordinator.sim.rate_limits import RateLimited, RateLimitedInCluster
from tests.coordinator.sim.restores import RestoredParticipant
from tests.coordinator.sim.simulation import Simulation
from tests.coordinator.sim.unmarked_restores import UnmarkedRestore


def parse_arguments() -> tuple[argparse.Namespace, type[Simulation]]:
    """Return the options, and the kind of simulation that they select."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of seeds")
    parser.add_argument("--verbose", action="store_true", help="print the trace of every run")
    parser.add_argument("--cluster", action="store_true", help="run several coordinators")
    parser.add_argument("--lost-commits", action="store_true", help="fail over with a loss")
    parser.add_argument("--unmarked-restore", action="store_true", help="restore the journal")
    parser.add_argument("--restore", action="store_true", help="restore a participant's backup")
    parser.add_argument("--joined-calls", action="store_true", help="let services call services")
    parser.add_argument("--flash-sale", action="store_true", help="let coordinators defer Tries")
    parser.add_argument("--payments", action="store_true", help="wake and extend unpaid orders")
    parser.add_argument("--rate-limits", action="store_true", help="limit and pause participants")
    parser.add_argument("--late-subscriber", action="store_true", help="subscribe during the run")
    parser.add_argument("--failing-pivots", action="store_true", help="decide in place of pivots")
    arguments = parser.parse_args()
    kind = ClusterSimulation if arguments.cluster else Simulation
    if arguments.lost_commits:
        kind = LostCommits
    if arguments.unmarked_restore:
        kind = UnmarkedRestore
    if arguments.restore:
        kind = RestoredParticipant
    if arguments.joined_calls:
        kind = JoinedCallsInCluster if arguments.cluster else JoinedCalls
    if arguments.payments:
        kind = PaymentsInCluster if arguments.cluster else Payments
    if arguments.rate_limits:
        kind = RateLimitedInCluster if arguments.cluster else RateLimited
    if arguments.late_subscriber:
        kind = LateSubscriberInCluster if arguments.cluster else LateSubscriber
    if arguments.failing_pivots:
        kind = FailingPivotsInCluster if arguments.cluster else FailingPivots
    if arguments.flash_sale:
        if kind not in FLASH_SALES:
            parser.error("--flash-sale can be combined only with --cluster or --lost-commits")
        kind = FLASH_SALES[kind]
    return arguments, kind


def main() -> int:
    arguments, kind = parse_arguments()
    began = time.monotonic()
    failed = []
    virtual_us = transactions = 0
    for seed in range(arguments.seed, arguments.seed + arguments.count):
        simulation = kind(seed)
        try:
            simulation.run()
        except (OracleFailed, AssertionError) as error:
            failed.append(seed)
            print_trace(simulation)
            print(
                f"\nseed {seed} failed: {error}\n{command_of(seed)}{kind.option}", file=sys.stderr
            )
        else:
            if arguments.verbose:
                print_trace(simulation)
        virtual_us += simulation.loop.now_us
        transactions += len(simulation.jobs)
    took = time.monotonic() - began
    print(
        f"{arguments.count} seeds, {transactions} transactions, {virtual_us / 1e6:.0f} virtual "
        f"seconds in {took:.1f} s; failed: {failed or 'none'}"
    )
    return 1 if failed else 0


def print_trace(simulation: Simulation) -> None:
    """Print the trace of a run."""
    for at_us, line in simulation.trace:
        print(f"{at_us / 1e6:10.6f}  {line}")


def command_of(seed: int) -> str:
    """Return the command that reproduces a run."""
    commit = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"], capture_output=True, text=True, check=False
    ).stdout.strip()
    return (
        f"at commit {commit or 'unknown'}: python -m tests.coordinator.sim --seed {seed} --verbose"
    )


if __name__ == "__main__":
    sys.exit(main())
