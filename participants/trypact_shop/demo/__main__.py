"""`python -m trypact_shop.demo`: run the demo; exit code 0 if all invariants hold."""

import shutil
import signal
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import click
import grpc
from rich.console import Console
from rich.markup import escape

from trypact_shop.contracts.errors import ShopError
from trypact_shop.demo.cluster import DemoFailed, ShopCluster
from trypact_shop.demo.console import DemoConsole
from trypact_shop.demo.processes import ChildFailed, Children
from trypact_shop.demo.steps import Demo
from trypact_shop.runtime.process.endpoints import (
    ANSWER_WITHIN_VARIABLE,
    PAY_WITHIN_VARIABLE,
    RECEIVED_AFTER_VARIABLE,
    RETURN_WITHIN_VARIABLE,
)

INTERRUPTED = 130
# The shop's time limits in seconds: long enough for a slow machine, short enough to wait for.
_SETTINGS = {
    PAY_WITHIN_VARIABLE: "10",
    RECEIVED_AFTER_VARIABLE: "3",
    RETURN_WITHIN_VARIABLE: "3",
    ANSWER_WITHIN_VARIABLE: "6",
}


@click.command()
@click.option("--orders", type=click.IntRange(40, 10_000), default=240, show_default=True)
@click.option("--buyers", type=click.IntRange(4, 64), default=12, show_default=True)
@click.option("--keep", is_flag=True, help="Keep the databases and logs.")
@click.option("--details", is_flag=True, help="Print the figures of every invariant.")
def demo(orders: int, buyers: int, keep: bool, details: bool) -> None:
    """Place orders, crash four processes, recover, refund, and check the invariants."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    console = Console(highlight=False)
    folder = Path(tempfile.mkdtemp(prefix="trypact-demo-"))
    console.print("[bold]trypact[/]: orders as distributed transactions of many services")
    code = 1
    try:
        code = _run(DemoConsole(console, details=details), folder, orders, buyers)
        if code == 0:
            console.print("\nTo see each invariant, run `make demo ARGS=--details`.")
            console.print("To use the shop in a browser, run `.venv/bin/trypact shop up`.")
    except (DemoFailed, ChildFailed, ShopError) as error:
        console.print(f"\n[bold red]The demo failed.[/] {escape(str(error))}")
    except grpc.RpcError as error:
        call: Any = error
        reason = escape(f"{call.code().name}: {call.details()}")
        console.print(f"\n[bold red]The demo failed.[/] {reason}")
    except KeyboardInterrupt:
        console.print("\ninterrupted; everything is stopped")
        code = INTERRUPTED
    finally:
        if keep or code == 1:
            console.print(f"databases and logs are in {folder}")
        else:
            shutil.rmtree(folder, ignore_errors=True)
    raise SystemExit(code)


def _run(show: DemoConsole, folder: Path, orders: int, buyers: int) -> int:
    with Children(folder) as children:
        cluster = ShopCluster(children, settings=_SETTINGS, with_console=True, with_events=True)
        pool = ThreadPoolExecutor(buyers, "buyer")
        try:
            return 0 if Demo(cluster, show, pool, buyers).run(orders) else 1
        finally:
            # Closing the channels ends the calls of buyers that still wait.
            cluster.close()
            pool.shutdown(wait=True, cancel_futures=True)


if __name__ == "__main__":
    demo()
