"""The errors of a database that are no fault of a handler, so that its call is only retried.

`make stubs` copies both lists into the libraries for Go, Java and TypeScript.
"""

# The beginnings of SQLSTATEs.
TRANSIENT_STATES = (
    "08",  # connection
    "25006",  # read-only server or transaction
    "25P03",  # idle_in_transaction_session_timeout
    "25P04",  # transaction_timeout
    "40",  # deadlock or serialization
    "53",  # resources
    "55P03",  # lock not available
    "57",  # statement_timeout, cancellation or shutdown
)

# The numbers of MySQL and MariaDB, which have the SQLSTATE HY000 for many of them.
TRANSIENT_NUMBERS = (
    *(1020, 1213),  # a row has changed since the snapshot; deadlock
    *(1040, 1203),  # too many connections
    *(1047, 1053),  # Galera is not ready; shutdown
    *(1158, 1159, 1160, 1161),  # network
    *(1205, 3572),  # lock timeout; NOWAIT
    *(1290, 1792, 1836, 3989),  # read-only
    *(1317, 1927),  # interrupted; killed
    *(1969, 3024),  # the statement timeouts of MariaDB and of MySQL
    4031,  # idle for too long
)
