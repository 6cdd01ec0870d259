"""Keys for services of the shop that run without `trypact shop up`."""

import atexit
import shutil
import tempfile
from functools import cache
from pathlib import Path

from trypact_shop.credentials.keys import write_keys


@cache
def credentials() -> Path:
    """Return a folder with the keys of all services, and without tokens."""
    folder = Path(tempfile.mkdtemp(prefix="trypact-keys-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    write_keys(folder)
    return folder
