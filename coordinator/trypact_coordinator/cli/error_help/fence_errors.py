"""Help for refusals by a participant's fence whose reasons the coordinator does not use itself.

They appear as the reason of a stuck branch or a cancelled transaction. Fences in other languages
may use other reasons.
"""

from trypact_coordinator.cli.error_help.coordinator_errors import ErrorHelp

# Reason -> summary, help.
FENCE_ERRORS = {
    "NOT_TRIED": (
        "A Confirm arrived, but the participant's database has no Try of this branch.",
        ErrorHelp(
            "participant",
            "Connect all the participant's instances to one database, and run `trypact tx retry "
            "XID`. If the database has lost commits, run `trypact reconcile`.",
            "The coordinator sends Confirm only after the Try returned OK, so the fence had stored "
            "a row for the Try. Either the participant's instances use different databases, or the "
            "database was restored from a backup, or a failover has promoted a replica that had "
            "not received the Try, or rows of the fence table were deleted. The Confirm had no "
            "effect, and the branch is stuck. Synchronous replication prevents the loss in a "
            "failover; with Redis, pass `replicas` to `RedisFence`.",
            "the fence refused confirm: there is no Try to confirm in this database; a failover "
            "or a restore has lost it, or the participant's instances use different databases",
        ),
    ),
    "KEY_IN_USE": (
        "The fence has a row of this branch with another action or kind.",
        ErrorHelp(
            "participant",
            "Give each participant its own fence table, and restore the action's previous name. "
            "Then run `trypact tx retry XID`.",
            "The key of a fence row is the transaction and the branch; its action and kind never "
            "change. Either two participants use the same fence table, or an action was renamed "
            "while transactions with it were open. The call had no effect.",
            "the fence refused try: the branch exists as tcc inventory.reserve",
        ),
    ),
}
