"""An extension of Griffe that omits internal members from the reference and the stable names."""

from typing import Any

import griffe

# These members of exported classes have no underscore, because other modules of the SDK use them.
# An entry also applies to subclasses.
INTERNAL = {
    "AlreadyConfirmed": "rejects_cancel",
    "Branch": "attempts_max delay_ms follows is_delivery result_type retry_for_ms",
    "Call": "encoded_try_result",
    "Delivery": "on_ack",
    "Environment": "history note open_transactions participant probed transactions",
    "Fence": (
        "apply_once completed_answer delete_expired dialect fail_batch generated_bytes_max "
        "groups_calls has_short_lock_waits identity inspect is_async list_expired now "
        "retries run_and_complete runs_local_commits schemas skip store"
    ),
    "Inbox": "finish other_groups store_unreadable stored take_as_running",
    "Outbox": (
        "count_dead count_skipped events keys now oldest_age require_unsharded statements "
        "subscribe tables"
    ),
    "OutgoingCall": "track",
    "Participant": "handler_context runner",
    "Relay": "publish_batch",
    "RelayConfig": "backoff",
    "Report": "needs_production_database omissions",
    "Script": "next",
    "SimulationResult": "plus",
    "SqlFence": (
        "check_isolation database fits_one_round_trip identity_if_writable read "
        "run_in_one_round_trip"
    ),
    "StandIn": "add_to participant",
    "TransactionFailed": "args",
    "TypedAction": "kind",
    "WireEnum": "number wire",
}


class OmitInternalMembers(griffe.Extension):
    def on_class(self, *, cls: griffe.Class, **_: Any) -> None:
        for each in (cls, *cls.mro()):
            for name in INTERNAL.get(each.name, "").split():
                cls.members.pop(name, None)
