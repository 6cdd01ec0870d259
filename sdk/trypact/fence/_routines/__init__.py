"""The fence as SQL routines, for participants in any language.

The scripts beside this module state the rules of `trypact.fence._rules` again, on the same table.

On PostgreSQL, `trypact_enter` writes the status of the success at once, so that the usual call
writes its row only once. A cursor makes the commit fail until `trypact_ok` closes it, which is
worth its round trip, because a handler could otherwise commit half of its work as a success. A
setting of the transaction names the running operation, because a cursor with that name would fill
`pg_stat_statements`. A handler that sends `CLOSE ALL` and then `COMMIT` removes this protection:
its call fails, but the retry finds a success.

MySQL and MariaDB cannot prevent a handler's commit, so the row is marked while its handler runs. A
Confirm begins with an insert there, because the update of a missing row would lock its gap. They
cannot return the changed rows either, so a batch compares their count, and claims all calls or
none.

The libraries pass decoded fields, which saves the database a fifth of its work for a call. The
routines that take a body only decode it and pass it on, so no rule has a further copy.
"""

import re
from importlib.resources import files

from trypact._database.conversion import script_of
from trypact._shared.security.public_roles import revocation_routine
from trypact.fence._conversion.tables import CONVERSIONS

DIALECTS = ("postgresql", "mysql")
FORMATS = ("client", "goose", "plain")

# The SDK runs the same code without the routines, so the script has no copy of these two parts.
_PLACE_OF_REVOCATION = "-- `script` inserts _trypact_revoke here.\n"
_PLACE_OF_CONVERSION = "-- `script` inserts the conversion here.\n"
# DELIMITER is a command of MySQL's clients, which the server rejects.
_DELIMITER = re.compile(r"\nDELIMITER .*\n")
_DELIMITED = re.compile(r" \$\$$", re.MULTILINE)
_ROUTINE = re.compile(r"(?ms)^(CREATE OR REPLACE|CREATE PROCEDURE|DO) .*?^(END|END \$\$|\$\$);$")


def script(dialect: str, script_format: str = "client") -> str:
    """Return the statements that create the routines, and the tables of the fence and outbox.

    Args:
        dialect: one of `DIALECTS`; "mysql" is also for MariaDB.
        script_format: "client" for psql, mysql and Flyway; "goose"; or "plain" for a driver that
            sends several statements at once.
    """
    text = (files(__name__) / f"{dialect}.sql").read_text("ascii")
    conversions = "\n".join(script_of(conversion, dialect) for conversion in CONVERSIONS)
    text = text.replace(_PLACE_OF_CONVERSION, conversions)
    if dialect == "postgresql":
        text = text.replace(_PLACE_OF_REVOCATION, revocation_routine())
    if script_format == "client":
        return text
    if dialect == "mysql":
        text = _DELIMITED.sub(";", _DELIMITER.sub("", text))
    if script_format == "plain":
        return text
    annotated = _ROUTINE.sub(r"-- +goose StatementBegin\n\g<0>\n-- +goose StatementEnd", text)
    return f"-- +goose Up\n{annotated}"
