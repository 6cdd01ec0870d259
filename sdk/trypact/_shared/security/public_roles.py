"""Keeps public roles out of trypact's tables on PostgreSQL, whichever component creates them.

A database can grant each new table to a role that anyone may use, as Supabase does for the visitors
of its REST API. Row level security would also shut out a service's own role and pg_dump.

An installation revokes the privileges of all public roles, once for each table, so that a later
GRANT remains. The restore of a dump creates the tables again, with the default privileges. Each
component therefore checks at its start whether Supabase's visitors have TRUNCATE, which they get
with ALL and which no service needs.

The statements have no percent sign, because some callers' drivers would read that as a parameter.
"""

from collections.abc import Iterable
from textwrap import indent

# The SQLSTATE of a refusal, by which the libraries for Go, Java and TypeScript recognise it.
_REFUSED = "TP001"
# A setting of the transaction that has run `revocation_after_restore`.
_HAS_REVOKED = "trypact.has_revoked"

# The query for the grants that a restore has made. Besides the named tables, it includes the tables
# next to them that the role uses too, because a service that only publishes an event, for example,
# has no component that would check the outbox.
_RESTORED_GRANTS = """\
WITH restored AS (
  SELECT DISTINCT t.oid, t.relowner, grantor, grantee
  FROM unnest({tables}) name JOIN pg_class named ON named.oid = to_regclass(name),
    unnest(ARRAY[named.relname, 'trypact_fence', 'trypact_inbox', 'trypact_outbox',
      'trypact_outbox_keys']) neighbor,
    pg_class t, aclexplode(t.relacl)
  WHERE (t.relname, t.relnamespace) = (neighbor, named.relnamespace)
    AND (t.oid = named.oid OR has_table_privilege(t.oid, 'INSERT'))
    AND privilege_type = 'TRUNCATE' AND grantee <> t.relowner
    AND grantee IN (to_regrole('anon'), to_regrole('authenticated')))"""

# The message for a role that cannot revoke all of these grants; NULL if the current role can.
_REFUSAL = """\
SELECT 'trypact: public roles have all privileges on its tables, as after a restore; '
  || string_agg('as ' || grantor::regrole || ', run: ' || statements, ' ')
FROM (
  SELECT grantor, string_agg(statement, ' ' ORDER BY statement) AS statements
  FROM (
    SELECT grantor, 'REVOKE ALL ON ' || string_agg(name, ', ' ORDER BY name) || ' FROM '
      || grantee::regrole || ' CASCADE;' AS statement
    FROM restored, LATERAL (
      SELECT relnamespace::regnamespace || '.' || quote_ident(relname) AS name FROM pg_class
      WHERE (oid = restored.oid OR relkind = 'S') AND oid = ANY (restored.oid || ARRAY(
        SELECT objid FROM pg_depend
        WHERE (refclassid, refobjid) = (classid, restored.oid)))) object
    WHERE grantor <> relowner OR NOT pg_has_role(relowner, 'USAGE')
    GROUP BY grantor, grantee) by_grantee
  GROUP BY grantor) by_grantor"""

# The mark of an installation is the comment of an index, because Alembic would remove that of a
# table.
_REVOCATION = """\
DECLARE
  new_tables oid[] := ARRAY(
    SELECT to_regclass(name) FROM unnest({tables}) name WHERE {is_installation});
  refusal text;
  target record;
  visitor record;
  object text;
BEGIN
  IF (CASE WHEN {is_installation} THEN current_setting('transaction_read_only') = 'on'
    ELSE coalesce(to_regrole('anon'), to_regrole('authenticated')) IS NULL END)
  THEN
    RETURN;
  END IF;
{restored_grants}
{refusal}
  INTO refusal;
  IF refusal IS NOT NULL THEN
    RAISE USING ERRCODE = '{refused}', MESSAGE = refusal;
  END IF;
  FOR target IN
{restored_grants_in_loop}
    SELECT t.oid, relname, relowner, relnamespace, marked, mark, is_first, visitors
    FROM pg_class t LEFT JOIN pg_index ON indrelid = t.oid AND indisprimary,
      coalesce(indexrelid, t.oid) marked, obj_description(marked, 'pg_class') mark,
      LATERAL (SELECT mark IS NULL AND t.oid IN (SELECT unnest(new_tables)) AS is_first,
        ARRAY(SELECT grantee FROM restored WHERE oid = t.oid) AS visitors) state
    WHERE t.oid = ANY (new_tables || ARRAY(SELECT oid FROM restored))
      AND pg_has_role(relowner, 'USAGE') AND (is_first OR cardinality(visitors) > 0)
    ORDER BY t.oid
  LOOP
    -- The comment comes first, because its lock makes a concurrent revocation wait.
    EXECUTE 'COMMENT ON ' || CASE target.marked WHEN target.oid THEN 'TABLE ' ELSE 'INDEX ' END
      || target.marked::regclass || ' IS ' || quote_nullable(CASE WHEN target.is_first
        THEN 'trypact has revoked the privileges of public roles' ELSE target.mark END);
    FOR visitor IN
      -- Supabase's roles for visitors, wherever their privileges come from.
      SELECT oid, oid::regrole::text AS name FROM pg_roles
      WHERE rolname IN ('anon', 'authenticated') AND oid <> target.relowner
        AND (target.is_first OR oid = ANY (target.visitors))
      UNION
      -- Of the roles that get each new table: PUBLIC, and the roles that logins can only switch to,
      -- as a gateway does for its visitors. A service inherits its group role, or starts in it.
      SELECT grantee, CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
      FROM pg_default_acl, aclexplode(defaclacl) LEFT JOIN pg_roles r ON r.oid = grantee
      WHERE defaclrole = target.relowner AND defaclnamespace IN (0, target.relnamespace)
        AND defaclobjtype = 'r' AND grantee <> target.relowner AND target.is_first
        AND (grantee = 0 OR NOT (r.rolcanlogin OR r.rolbypassrls)
          AND 'role=' || r.rolname NOT IN (SELECT unnest(setconfig) FROM pg_db_role_setting)
          AND (SELECT NOT bool_or(pg_has_role(login.oid, r.oid, 'USAGE')) FROM pg_roles login
            WHERE login.rolcanlogin AND pg_has_role(login.oid, r.oid, 'MEMBER')
              AND NOT (login.rolcreaterole OR pg_has_role(login.oid, target.relowner, 'USAGE'))))
    LOOP
      IF visitor.oid IN (SELECT grantee FROM pg_class, aclexplode(relacl) WHERE oid = target.oid)
      THEN
        RAISE WARNING USING MESSAGE = 'trypact revokes the privileges of ' || visitor.name || ' on '
          || target.oid::regclass || '; if a service uses them, grant them to its role';
      END IF;
      FOR object IN
        SELECT 'TABLE ' || target.oid::regclass
        UNION ALL
        SELECT 'SEQUENCE ' || objid::regclass FROM pg_depend JOIN pg_class s ON s.oid = objid
        WHERE (classid, refclassid, refobjid, relkind) = (s.tableoid, s.tableoid, target.oid, 'S')
        UNION ALL
        -- PUBLIC keeps EXECUTE, so that a service needs only a GRANT on the table. That exposes
        -- nothing, because the routines run with the privileges of their caller.
        SELECT 'FUNCTION ' || oid::regprocedure FROM pg_proc
        WHERE target.relname = 'trypact_fence' AND visitor.oid <> 0 AND proname ~ '^_?trypact_'
          AND (pronamespace, proowner) = (target.relnamespace, target.relowner)
      LOOP
        EXECUTE 'REVOKE ALL ON ' || object || ' FROM ' || visitor.name || ' CASCADE';
      END LOOP;
    END LOOP;
  END LOOP;
END"""


def revocation(tables: Iterable[str]) -> str:
    """Return the statement of an installation, which revokes the privileges of public roles.

    It can be repeated, and skips a table that is missing or that another role owns. But it fails
    with the statement to run if such a table has the grants of a restore.

    Args:
        tables: the names as SQL has them, with their schemas and quotes if they need any.
    """
    return f"DO $$\n{_block(_array(tables), 'true')} $$;\n"


def revocation_after_restore(tables: Iterable[str]) -> str:
    """Like `revocation`, but the statement revokes only the grants of a restore."""
    block = _block(_array(tables), "false")
    return f"DO $$\nBEGIN\nSET LOCAL {_HAS_REVOKED} = 'on';\n{block};\nEND $$;\n"


def revocation_routine() -> str:
    """Return the statement that creates a function for both kinds of revocation."""
    return (
        "CREATE OR REPLACE FUNCTION _trypact_revoke(tables text[], is_installation boolean)\n"
        f"RETURNS void LANGUAGE plpgsql AS $$\n{_block('tables', 'is_installation')} $$;\n"
    )


def exposure(tables: Iterable[str]) -> str:
    """Return a query for whether some tables have the grants of a restore.

    They count until their revocation has committed, because a rollback would bring them back.
    The second value is the message for a role that cannot revoke them, and otherwise NULL.
    """
    restored = _RESTORED_GRANTS.format(tables=_array(tables))
    is_uncommitted = f"current_setting('{_HAS_REVOKED}', true) IS NOT DISTINCT FROM 'on'"
    return f"{restored}\nSELECT EXISTS (SELECT FROM restored) OR {is_uncommitted}, ({_REFUSAL})"


def _array(tables: Iterable[str]) -> str:
    return f"ARRAY[{', '.join(f'$name${table}$name$' for table in tables)}]"


def _block(tables: str, is_installation: str) -> str:
    """Return the body of a revocation, for two SQL expressions."""
    restored = _RESTORED_GRANTS.format(tables=tables)
    return _REVOCATION.format(
        tables=tables,
        is_installation=is_installation,
        restored_grants=indent(restored, "  "),
        restored_grants_in_loop=indent(restored, "    "),
        refusal=indent(_REFUSAL, "  "),
        refused=_REFUSED,
    )
