"""The remedy for a missing optional library."""


def install_hint(extra: str) -> str:
    """Return how to install an extra. It names a path, because trypact is not on PyPI."""
    return f'in a clone of trypact, run: pip install ".[{extra}]"'
