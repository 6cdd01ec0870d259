"""The saga that all systems run. Both environments import this module, so it imports nothing."""

# Bank -> operation -> its statement. Only the debit can be refused for lack of money.
SAGA_SQL = {
    "debit": {
        "try": "UPDATE account SET free = free - :n WHERE id = :id AND free >= :n",
        "cancel": "UPDATE account SET free = free + :n WHERE id = :id",
    },
    "credit": {
        "try": "UPDATE account SET free = free + :n WHERE id = :id",
        "cancel": "UPDATE account SET free = free - :n WHERE id = :id",
    },
}
# DBOS and Restate can retry a step, so each step records its key in the same local transaction.
KEY_TABLE = "CREATE TABLE applied_step (key text PRIMARY KEY)"
RECORD_KEY = "INSERT INTO applied_step VALUES (%s) ON CONFLICT DO NOTHING"
# For each bank in each process, as many as a participant of trypact has.
CONNECTIONS = 8


def psycopg_sql(bank: str, operation: str) -> str:
    return SAGA_SQL[bank][operation].replace(":n", "%(n)s").replace(":id", "%(id)s")
