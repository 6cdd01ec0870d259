"""Compares the id of a participant's fence with the id that the coordinator expects."""

from typing import Any


class OtherFence(Exception):
    """A request names another fence than the participant's."""

    def __init__(self, fence_id: str) -> None:
        super().__init__(f"the fence has the id {fence_id}")
        self.fence_id = fence_id


class FenceIdentity:
    """The last id that was read from a fence, so that a usual call needs no query for it.

    A fence without the method `identity` is not checked.
    """

    def __init__(self) -> None:
        self._id = ""

    def must_read(self, fence: Any, expected: str, *, afresh: bool = False) -> bool:
        """Whether a request may run only after `require`."""
        return bool(expected) and (afresh or expected != self._id) and hasattr(fence, "identity")

    def require(self, found: str, expected: str) -> None:
        """Remember the result of the fence's `identity`. Raises OtherFence if it is unexpected."""
        self._id = found
        if found != expected:
            raise OtherFence(found)
