"""Converts the fence's table of 0.9.0, whose form `rows` describes.

PostgreSQL and MySQL convert the rows in SQL, because the script of the routines has no Python.
SQLite has no script, and no SHA-256 with which it could find a side row.
"""

from collections.abc import Mapping, Sequence
from typing import Any

lazy from sqlalchemy import text

from trypact._database.conversion import Conversion
from trypact.fence._conversion.rows import EXPIRY_HEADER, converted
from trypact.fence._rules import Key
lazy from trypact._database.connection import SqlConnection

_HAS_HEADER = f"SUBSTR(result, 1, 17) = x'{EXPIRY_HEADER.hex()}'"
# The expressions that differ between the dialects. `phrase` is the reason without generated values.
_FRAGMENTS = {
    "postgresql": {
        "phrase": "split_part(reason, chr(31), 1)",
        "separator_at": "strpos(reason, chr(31))",
        "generated": "to_json(substr(reason, strpos(reason, chr(31)) + 1))",
        "has_header": f"substr(result, 1, 17) = decode('{EXPIRY_HEADER.hex()}', 'hex')",
        "expiry": "CAST(set_bit(CAST('x' || encode(substr(result, 18, 8), 'hex') AS bit(64)), 0, 0)"
        " AS bigint)",
        "expiry_byte": "get_byte(result, 17)",
    },
    "mysql": {
        "phrase": "SUBSTRING_INDEX(reason, _utf8mb4 x'1F', 1)",
        "separator_at": "LOCATE(_utf8mb4 x'1F', reason)",
        "generated": "JSON_QUOTE(SUBSTR(reason, LOCATE(_utf8mb4 x'1F', reason) + 1))",
        "has_header": _HAS_HEADER,
        "expiry": "CAST(CONV(HEX(SUBSTR(result, 18, 8)), 16, 10) AS UNSIGNED) & ~(1 << 63)",
        "expiry_byte": "ASCII(SUBSTR(result, 18, 1))",
    },
}
# Changes only the rows that have a phrase or a header, so that a table of usual calls is merely
# read. A converted row either has details, or no longer meets the condition. The columns are
# assigned in this order, because on MySQL an assignment sees the earlier ones.
_UPDATE = """UPDATE {table} SET
  details = NULLIF(CONCAT('{{', CONCAT_WS(',',
    CASE
      WHEN status = 'REFUSED' AND result = 'failed' THEN '"failed":true'
      WHEN status = 'REFUSED' THEN CONCAT('"run_number":', {run_number})
      WHEN status NOT LIKE '%PENDING' AND reason LIKE 'skipped: %'
        THEN CONCAT('"skipped_from":"', SUBSTR({phrase}, 10), '"')
      WHEN status LIKE '%PENDING' AND reason LIKE 'running in %' THEN '"running":true'
      WHEN status = 'TRIED' AND reason LIKE 'effect: %'
        THEN CONCAT('"counter_checksum":"', SUBSTR(reason, 9, 8),
          '","counter_declaration":', SUBSTR({phrase}, 18))
      WHEN status <> 'TRY_PENDING' THEN CASE WHEN reason LIKE 'runs again%'
        THEN CONCAT('"run_number":', {run_number}) END
      WHEN reason LIKE 'refused: %' THEN '"declined":true'
      WHEN reason LIKE 'failed: %' THEN '"declined":true,"failed":true'
      WHEN reason LIKE 'no cancel%' AND LENGTH(result) > 0 THEN '"no_cancel":true,"repeated":true'
      WHEN reason LIKE 'no cancel%' THEN '"no_cancel":true'
      WHEN reason LIKE 'repeated%' THEN '"repeated":true'
    END,
    CASE WHEN {separator_at} > 0
        AND status NOT IN ('REFUSED', 'CONFIRMED', 'CANCELLED', 'DELIVERED')
      THEN CONCAT('"generated":', {generated}) END,
    CASE WHEN status = 'TRIED' AND {has_header}
      THEN CONCAT_WS(',', CASE WHEN {expiry_byte} > 127 THEN '"coordinator_clock":true' END,
        CONCAT('"expires_at":', {expiry})) END
  ), '}}'), '{{}}'),
  result = CASE WHEN status = 'REFUSED'
    OR status = 'TRY_PENDING' AND reason LIKE 'no cancel%' AND result = 'null'
    THEN '' WHEN {has_header}
    THEN SUBSTR(result, 26) ELSE result END,
  reason = CASE
    WHEN status = 'REFUSED' AND NOT ({is_refused_delivery}) THEN reason
    WHEN status = 'TRY_PENDING' AND reason LIKE 'refused: %' THEN SUBSTR({phrase}, 10)
    WHEN status = 'TRY_PENDING' AND reason LIKE 'failed: %' THEN SUBSTR({phrase}, 9)
    ELSE '' END
WHERE xid > {after} AND xid <= {last} AND details IS NULL AND CASE status
  WHEN 'REFUSED' THEN result = 'failed' OR {is_refused_delivery}
  ELSE {has_fact}
    OR {has_header} END"""
_FINISHED = "('CONFIRMED', 'CANCELLED', 'DELIVERED')"
# The condition that a row's reason still holds a fact. In a finished row it is left over from an
# earlier status, unless that row was skipped.
_HAS_FACT = f"reason <> ''\n    AND (status NOT IN {_FINISHED} OR reason LIKE 'skipped: %')"
_IS_REFUSED_DELIVERY = (
    "unconverted_kind IN ('message', 'notice')\n      AND reason LIKE 'runs again%'"
)
_ADD_SIDE_ROW = {
    "postgresql": """UPDATE {table} f SET details = left(f.details, -1) || ',"generated":'
    || to_json(convert_from(side.result, 'UTF8')) || '}}'
  FROM {table} side
  WHERE side.xid = f.xid AND side.branch_id
      = chr(31) || left(encode(sha256(convert_to(f.branch_id, 'UTF8')), 'hex'), 32)
    AND side.xid > {after} AND side.xid <= {last} AND left(side.branch_id, 1) = chr(31)
    AND {lacks_generated}""",
    "mysql": """UPDATE {table} f JOIN {table} side ON side.xid = f.xid AND side.branch_id
    = CONVERT(CONCAT(x'1F', LEFT(SHA2(f.branch_id, 256), 32)) USING utf8mb4) COLLATE utf8mb4_bin
  SET f.details = CONCAT(LEFT(f.details, CHAR_LENGTH(f.details) - 1), ',"generated":',
    JSON_QUOTE(CONVERT(side.result USING utf8mb4)), '}}')
  WHERE f.xid > {after} AND f.xid <= {last}
    AND {lacks_generated}""",
}
_LACKS_GENERATED = """f.details IN ('{"no_cancel":true}', '{"no_cancel":true,"repeated":true}')"""
_DELETE_SIDE_ROWS = """DELETE FROM {table}
  WHERE xid > {after} AND xid <= {last} AND action = '' AND {first_character}(branch_id) = 31"""
_FORMER_COLUMNS = ("xid", "branch_id", "action", "kind", "status", "result", "reason")
_BY_KEY = "xid = :xid AND branch_id = :branch_id"


class _FenceConversion(Conversion):
    default_name = "trypact_fence"
    argument = "fence"
    key = "xid"
    mysql_key_type = "VARCHAR(128) CHARSET utf8mb4 COLLATE utf8mb4_bin"
    # The marker's row has the empty xid, and keeps its reason.
    start = ""
    former_column = "kind"
    interim_column = "unconverted_kind"
    new_column = "branch_kind"

    def added_columns(self, dialect: str) -> Mapping[str, str]:
        return {"details": "MEDIUMTEXT COLLATE utf8mb4_bin" if dialect == "mysql" else "TEXT"}

    def statements(self, dialect: str, table: str, after: str, last: str) -> Sequence[str]:
        names = {"table": table, "after": after, "last": last}
        delete = _DELETE_SIDE_ROWS.format(
            first_character="unicode" if dialect == "sqlite" else "ASCII", **names
        )
        if dialect == "sqlite":
            return [delete]
        fragments = _FRAGMENTS[dialect]
        run_number = f"COALESCE(NULLIF(SUBSTR({fragments['phrase']}, 12), ''), '2')"
        return [
            _UPDATE.format(
                run_number=run_number,
                has_fact=_HAS_FACT,
                is_refused_delivery=_IS_REFUSED_DELIVERY,
                **fragments,
                **names,
            ),
            _ADD_SIDE_ROW[dialect].format(lacks_generated=_LACKS_GENERATED, **names),
            delete,
        ]

    def tidying(self, table: str, after: str, last: str) -> Sequence[str]:
        # A counter of 0.9.0 has left a reason in each finished row. Rows past the limit wait for
        # cleanup.
        left_behind = f"xid > {after} AND xid <= {last} AND status IN {_FINISHED} AND reason <> ''"
        return [f"UPDATE {table} SET reason = ''\n  WHERE {left_behind}"]

    def convert_range(self, connection: SqlConnection, table: str, after: Any, last: Any) -> None:
        if not connection.backend.has_server:
            _convert_in_python(connection, table, after, last)
        super().convert_range(connection, table, after, last)


def _convert_in_python(connection: SqlConnection, table: str, after: str, last: str) -> None:
    in_range = {"after": after, "last": last}
    # A finished row only loses its header, which is ten times faster in SQL.
    remove_headers = text(
        f"UPDATE {table} SET result = SUBSTR(result, 26), reason = ''"
        f" WHERE xid > :after AND xid <= :last AND status IN {_FINISHED} AND {_HAS_HEADER}"
        " AND reason NOT LIKE 'skipped: %'"
    )
    select_rows = text(
        f"SELECT xid, branch_id, action, unconverted_kind, status, result, reason FROM {table}"
        " WHERE xid > :after AND xid <= :last AND details IS NULL"
        f" AND (status = 'REFUSED' OR {_HAS_FACT} OR {_HAS_HEADER})"
    )
    select_result = text(f"SELECT result FROM {table} WHERE {_BY_KEY}")
    update = text(
        f"UPDATE {table} SET result = :result, reason = :reason, details = :details WHERE {_BY_KEY}"
    )

    def result_of(key: Key) -> bytes:
        found = connection.execute(select_result, {"xid": key[0], "branch_id": key[1]}).rows
        return bytes(found[0][0]) if found else b""

    connection.execute(remove_headers, in_range)
    for values in connection.execute(select_rows, in_range).rows:
        former = dict(zip(_FORMER_COLUMNS, values, strict=True))
        connection.execute(update, former | converted(former, result_of)._asdict())


FENCE = _FenceConversion()
