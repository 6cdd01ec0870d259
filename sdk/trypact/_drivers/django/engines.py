"""A SQLAlchemy engine for a database of Django, because a relay uses only SQLAlchemy."""

from django.db.backends.base.base import BaseDatabaseWrapper
from sqlalchemy import URL, Engine, create_engine

from trypact._drivers.django.transaction import dialect_of

# The connection arguments that the engine does not take from Django. The URL has the database, and
# the others convert values for Django's ORM.
_OMITTED = ("database", "context", "cursor_factory", "conv", "detect_types")


def engine_for(connection: BaseDatabaseWrapper) -> Engine:
    """Return an engine that connects with the settings of a connection. It does not connect yet."""
    dialect, settings = dialect_of(connection), connection.settings_dict
    # The URL names the outbox in the console. A Unix socket is only among the arguments.
    url = URL.create(
        f"{dialect.name}+{dialect.driver}",
        host=None if settings["HOST"].startswith("/") else settings["HOST"] or None,
        port=int(settings["PORT"]) if settings["PORT"] else None,
        database=str(settings["NAME"]) or None,
    )
    arguments = {
        name: value
        for name, value in connection.get_connection_params().items()
        if name not in _OMITTED
    }
    return create_engine(url, connect_args=arguments, hide_parameters=True, pool_pre_ping=True)
