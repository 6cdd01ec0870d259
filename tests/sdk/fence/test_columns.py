"""The catalog of each database shows the columns and the unique keys of a table."""

import pytest
from trypact._database.time_limits import time_limits
from trypact._statements.columns import TableDefinition, read_table

from tests.sdk.fence.inventory import Inventory, on

pytestmark = pytest.mark.long


def read(inventory: Inventory, name: str) -> TableDefinition | None:
    with inventory.fence.database.begin(time_limits(), read_only=True) as transaction:
        return read_table(transaction.send, inventory.fence.dialect, [name])


@on(["sqlite", "postgresql", "mariadb", "mysql"])
def test_definition_has_the_scales_and_the_unique_keys(inventory: Inventory) -> None:
    inventory.sql(
        "CREATE TABLE account (bank INT NOT NULL, id BIGINT NOT NULL, iban VARCHAR(34) UNIQUE,"
        " Free NUMERIC(12, 2) NOT NULL, points DECIMAL(9), rate DOUBLE PRECISION,"
        " note VARCHAR(20) DEFAULT 'NOT NULL, (', PRIMARY KEY (id, bank))"
    )
    inventory.sql("CREATE INDEX by_points ON account (points)")
    inventory.sql("CREATE VIEW balance AS SELECT id, free FROM account")

    account, balance = read(inventory, "account"), read(inventory, "balance")
    inventory.sql("DROP VIEW balance")

    assert account is not None
    assert balance is not None
    found = [(name, one.scale, one.is_nullable) for name, one in account.columns.items()]
    assert found == [
        *(("bank", 0, False), ("id", 0, False), ("iban", None, True), ("free", 2, False)),
        *(("points", 0, True), ("rate", None, True), ("note", None, True)),
    ]
    assert [name for name, one in account.columns.items() if one.is_float] == ["rate"]
    assert account.unique_keys == {("id", "bank"), ("iban",)}
    assert [one.scale for one in balance.columns.values()] == [0, 2]
    assert read(inventory, "missing") is None


@on(["postgresql"])
def test_domain_has_the_scale_of_its_base_type(inventory: Inventory) -> None:
    inventory.sql("CREATE DOMAIN amount AS NUMERIC(12, 2); CREATE DOMAIN fee AS amount NOT NULL")
    inventory.sql("CREATE TABLE account (fee fee, cash MONEY, exact NUMERIC)")

    account = read(inventory, "account")

    assert account is not None
    found = [(one.scale, one.is_nullable) for one in account.columns.values()]
    assert found == [(2, False), (2, True), (None, True)]


CASE_INSENSITIVE = (
    "CREATE COLLATION loose (provider=icu, locale='und-u-ks-level2', deterministic=false)"
)


@pytest.mark.parametrize(
    ("inventory", "loose", "exact"),
    [
        ("sqlite", "VARCHAR(128) COLLATE NOCASE", "VARCHAR(128)"),
        ("postgresql", "VARCHAR(128) COLLATE loose", "VARCHAR(128)"),
        ("mariadb", "VARCHAR(128) CHARSET latin1", "VARBINARY(128)"),
        ("mysql", "VARCHAR(128)", "VARCHAR(128) COLLATE utf8mb4_bin"),
    ],
    indirect=["inventory"],
)
def test_column_that_ignores_case_has_a_statement_that_changes_only_this(
    inventory: Inventory, loose: str, exact: str
) -> None:
    if inventory.fence.dialect == "postgresql":
        inventory.sql(CASE_INSENSITIVE)
    inventory.sql(f"CREATE TABLE line (xid {loose} NOT NULL DEFAULT 'none', branch {exact}, n INT)")

    line = read(inventory, "line")

    assert line is not None
    assert [one.ignores_case for one in line.columns.values()] == [True, False, False]
    if inventory.fence.dialect != "sqlite":
        inventory.sql(line.columns["xid"].exact_case_sql)
        inventory.sql("INSERT INTO line (n) VALUES (1)")
        assert inventory.sql("SELECT xid FROM line WHERE xid <> 'NONE'") == [("none",)]
        changed = read(inventory, "line")
        assert changed is not None
        assert not changed.columns["xid"].ignores_case
        assert not changed.columns["xid"].is_nullable
