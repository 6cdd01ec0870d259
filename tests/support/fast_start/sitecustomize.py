"""Shortens the start and the exit of the many Python processes that the tests run.

`make test-all` puts this folder on PYTHONPATH, so each Python process imports the module at its
start. `make soak` and the benchmarks run their processes without it.
"""

import atexit
import gc
import os

# More objects than the imports of a service create.
FIRST_THRESHOLD = 300_000
DEFAULT_THRESHOLD = gc.get_threshold()[0]


def restore_threshold(phase: str, info: dict[str, int]) -> None:
    """Return to the default at the first collection, unless the program has set a threshold."""
    gc.callbacks.remove(restore_threshold)
    if gc.get_threshold()[0] == FIRST_THRESHOLD:
        gc.set_threshold(DEFAULT_THRESHOLD)


# The garbage collector would search all modules several times during the imports and at the exit.
gc.set_threshold(FIRST_THRESHOLD)
gc.callbacks.append(restore_threshold)
atexit.register(gc.freeze)
# tests/conftest.py sets this variable too, but most processes get only a minimal environment.
# Without it, the import of aiohttp loads the certificates of all authorities, which takes 0.2 s.
os.environ.setdefault("SSL_CERT_FILE", f"{os.path.dirname(__file__)}/../servers/authority.pem")
