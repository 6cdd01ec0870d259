"""What a probe can show about a handler, in the words of `conformance` and `assert_atomic`."""

_REMEDY = "Write through the connection, session or transaction that the handler receives."
OUTSIDE_THE_FENCE = (
    "The handler's effects remain after a rollback, so they are outside of the fence's local "
    f"transaction, and a retry repeats them. {_REMEDY}"
)
NEVER_CHANGED = (
    "The calls succeeded, but the probe never changed: either it does not read the action's "
    f"effects, or the handlers' writes are never committed. {_REMEDY}"
)
