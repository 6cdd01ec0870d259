"""The differences between the SQL databases, with one module and one `Backend` for each."""

from trypact._database.dialects.backend import Backend as Backend
from trypact._database.dialects.mysql import MySql
from trypact._database.dialects.postgresql import PostgreSql
from trypact._database.dialects.sqlite import Sqlite

# The drivers that the extras of trypact install, for URLs that name none.
DRIVERS = {
    "postgres": "postgresql+psycopg",
    "postgresql": "postgresql+psycopg",
    "mysql": "mysql+pymysql",
    "mariadb": "mariadb+pymysql",
}
_BACKENDS = {"sqlite": Sqlite(), "postgresql": PostgreSql(), "mysql": MySql(), "mariadb": MySql()}


def backend_of(dialect: str) -> Backend:
    """Return the backend for the name of a dialect of SQLAlchemy. Raises ValueError."""
    if dialect not in _BACKENDS:
        raise ValueError(
            f"the database must be SQLite, PostgreSQL, MySQL or MariaDB, got {dialect}"
        )
    return _BACKENDS[dialect]
