"""Gunicorn hooks that serve a Flask or Django application's participants in each worker.

    gunicorn -c python:trypact.contrib.gunicorn shop.wsgi

If you have a `gunicorn.conf.py`, import both hooks there instead, or call them from your own hooks.
An ASGI application does not need them, because it has a lifespan.
"""

from pathlib import Path
from typing import Any

__all__ = ["post_worker_init", "worker_exit"]


def post_worker_init(worker: Any) -> None:
    """Start the participants, before the worker accepts requests."""
    # Imported here, so that the master loads no gRPC, and a reload can load a new version of it.
    from trypact._web.serving_thread import wsgi_threads

    if worker.cfg.config == f"python:{__name__}" and Path("gunicorn.conf.py").exists():
        worker.log.warning(
            "gunicorn ignores gunicorn.conf.py because of `-c`; remove that option, and add "
            "`from trypact.contrib.gunicorn import post_worker_init, worker_exit` to the file"
        )
    for thread in list(wsgi_threads):
        thread.start()


def worker_exit(server: object, worker: object) -> None:
    """Deregister and drain the participants, after the worker's last request."""
    from trypact._web.serving_thread import wsgi_threads

    for thread in list(wsgi_threads):
        thread.stop()
