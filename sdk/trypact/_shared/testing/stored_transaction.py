"""What the test kit may read of a transaction in its coordinator's journal."""

from typing import Protocol


class StoredTransaction(Protocol):
    """A transaction at one instant."""

    @property
    def xid(self) -> str:
        """The transaction's id."""
        ...

    @property
    def is_open(self) -> bool:
        """Whether the decision, a branch or a delivery remains."""
        ...

    @property
    def stuck(self) -> bool:
        """Whether it needs an operator."""
        ...
