"""Places two orders beside a request that stays in flight, and exits without closing its client.

python -m tests.sdk.client.streaming_worker COORDINATOR SITUATION
"""

import asyncio
import atexit
import os
import signal
import sys
import threading
from contextlib import suppress

import trypact
from trypact._client import sync_connection

sync_connection.STREAM_IDLE_S = 120
sync_connection.FORK_WAIT_S = 120
client = trypact.SyncClient(sys.argv[1], request_timeout=120)


def order() -> None:
    client.execute("order", [trypact.tcc("bank.freeze", {"amount": 1})])


def has_stream() -> bool:
    return any(thread.name == "trypact-stream" for thread in threading.enumerate())


def first_order() -> None:
    """Leave a request in flight, and place an order on the stream."""
    pending = [trypact.tcc("bank.freeze", {"pending": True})]
    threading.Thread(target=lambda: client.execute("wait", pending, xid="17"), daemon=True).start()
    # Beside a request of the same client, the request in flight would open the stream itself.
    with trypact.SyncClient(client.coordinator) as observer:
        while True:
            with suppress(trypact.errors.UnknownTransaction):
                observer.get("17")
                break
    order()
    assert has_stream()


def blocked_loop() -> None:
    async def wait_for_threads() -> None:
        for view in (first_order, order):
            thread = threading.Thread(target=view)
            thread.start()
            thread.join()

    asyncio.run(wait_for_threads())


def preloaded() -> None:
    """Fork after the import, as gunicorn and Celery do."""
    if os.fork():
        assert os.wait()[1] == 0
    else:
        first_order()
        order()


def forking() -> None:
    first_order()
    if not (child := os.fork()):
        signal.pause()
    os.kill(child, signal.SIGKILL)
    os.wait()
    assert not has_stream()
    order()


def gevent() -> None:
    """Patch after the client exists, as a worker of gunicorn does with `--preload`."""
    from gevent import monkey
    from grpc.experimental.gevent import init_gevent

    monkey.patch_all()
    init_gevent()
    first_order()
    order()


def at_exit() -> None:
    first_order()
    atexit.register(order)


globals()[sys.argv[2]]()
