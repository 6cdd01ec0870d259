"""The classes of sessions, for annotations that cannot be evaluated. It imports them lazily."""

lazy from sqlalchemy.ext.asyncio import AsyncSession
lazy from sqlalchemy.orm import Session


def session_type_named(name: str) -> type | None:
    """Return the class of sessions for a name such as "Session"; None for any other name."""
    if name == "Session":
        return Session
    if name == "AsyncSession":
        return AsyncSession
    return None
