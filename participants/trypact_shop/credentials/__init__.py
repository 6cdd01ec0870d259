"""The secrets with which the services prove the names that they have in `access.py`.

The folder of the credentials has a subfolder for each name, and a service needs only its own:

    order/token       for the coordinator
    order/keys.json   for the gRPC methods of the shop
"""

import os
import tempfile
from pathlib import Path

FOLDER = "shop-data/credentials"
FOLDER_VARIABLE = "TRYPACT_SHOP_CREDENTIALS"


def configured_folder() -> Path:
    """Return the folder of the credentials."""
    return Path(os.environ.get(FOLDER_VARIABLE) or FOLDER)


def token_path(folder: Path, name: str) -> Path:
    """Return the file with the token of a service."""
    return folder / name / "token"


def write_secret(path: Path, content: bytes) -> None:
    """Replace a file atomically with a file that only its owner can read."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=path.parent, delete=False) as draft:
        draft.write(content)
        draft.flush()
        os.fsync(draft.fileno())
    Path(draft.name).replace(path)
