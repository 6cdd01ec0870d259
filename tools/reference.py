"""Generate reference pages from the code.

The sources are `protocol/limits.py` for `limits.md`, `settings.py` for `configuration.md`, and
`metric_definitions.py` for `metrics.md`. A limit without a description below fails the build.
"""

import sys

from definition_list import definition
from trypact._shared.protocol import limits
from trypact_coordinator import settings
from trypact_coordinator.duration_syntax import write_ms
from trypact_coordinator.server.monitoring.metric_definitions import METRICS

LIMITS_HEAD = """\
# Limits and timers

These values are fixed in the code, whereas [the settings](configuration.md) can be changed. Sizes
of text are in bytes of UTF-8.

Some values limit the size or the number of something in a request. A request above such a limit is
rejected, usually with `LIMIT_EXCEEDED` and the name of the field, and has no effect. The other
values are timers, thresholds and capacities of trypact itself, and reject no request for its
content. Each description says what the value applies to.
"""

LIMIT_DESCRIPTIONS = {
    "XID_BYTES_MAX": "A transaction's id; visible ASCII",
    "OPERATION_KEY_BYTES_MAX": "The `key` of `execute` and `attempt` in Python; visible ASCII",
    "BRANCH_ID_BYTES_MAX": "A branch's id; visible ASCII",
    "NAME_BYTES_MAX": "A transaction's name",
    "ACTION_HALF_BYTES_MAX": "A participant's name, and an action's verb",
    "BRANCHES_MAX": "Branches of one transaction",
    "PAYLOAD_BYTES_MAX": "The payload of one branch",
    "PAYLOAD_DEPTH_MAX": "Levels of nesting in a payload of the SDK, or of a request or "
    "a call over HTTP",
    "DECIMAL_EXPONENT_MAX": "The positive or negative exponent of a decimal in a payload; a "
    "decimal must also be below 1.8e308",
    "JOINED_CALLS_MAX": "Calls between services that join one transaction",
    "RECEIPTS_MAX": "Receipts of these calls, one for each run; a further one replaces the oldest",
    "RUN_ID_BYTES_MAX": "The id of a run; visible ASCII",
    "INLINE_BYTES_MAX": "The results, and the payloads of an interactive transaction, before "
    "the journal appends them to a table of their own",
    "TRANSACTION_BYTES_MAX": "All payloads of one transaction together",
    "REQUEST_FIELDS_MAX": "The fields and list items of one request, except those in its payloads",
    "SHARED_RESULTS_MAX": "The results of earlier steps that one branch receives",
    "CONFIRM_RESULTS_BYTES_MAX": "All shared results that a Confirm receives, with about 100 bytes "
    "for each branch that follows it",
    "CALL_BYTES_MAX": "The body of a call to a Python participant over HTTP",
    "CALL_BODY_MS_MAX": "The time in which that body must arrive at an ASGI application",
    "RESULT_BYTES_MAX": "The result of a Try or Deliver",
    "GENERATED_BYTES_MAX": "The values that a request's class generates for one branch, as JSON",
    "MYSQL_GENERATED_BYTES_MAX": "The same values in a fence on MySQL or MariaDB",
    "REASON_BYTES_MAX": "The reason of a refusal, a rollback or an operator's command",
    "REFUSAL_CODE_CHARACTERS_MAX": "The code of a refusal",
    "ACTOR_BYTES_MAX": "The name of an operator",
    "AUDITED_CALLS_MAX": "Reads of results, new endpoints, or the same command on the same target, "
    "of one caller in a minute",
    "AUDITED_CALLS_WITHOUT_EFFECT_MAX": "Denied or refused calls, commands without an effect, or "
    "sign-ins of one caller in a minute that get their own row in the audit log",
    "AUDIT_ADDRESSES_MAX": "Addresses of callers without a token that get their own limits for the "
    "audit log in a minute",
    "AUDIT_TARGETS_MAX": "Combinations of caller, command and target in a minute whose commands "
    "are limited; further ones are audited without a limit",
    "LABELS_MAX": "Labels of one transaction",
    "LABEL_KEY_BYTES_MAX": "The key of a label; visible ASCII",
    "LABEL_VALUE_BYTES_MAX": "The value of a label",
    "TRACE_PARENT_BYTES_MAX": "The W3C traceparent of the caller",
    "TIMEOUT_MS_MIN": "The shortest time a transaction may stay undecided",
    "TIMEOUT_MS_MAX": "The longest time a transaction may stay undecided",
    "DELAY_MS_MAX": "The longest delay of a message or notice after the decision",
    "CLOCK_DIFFERENCE_MS_MAX": "The difference between two clocks above which a warning is logged",
    "TOPIC_BYTES_MAX": "A topic",
    "TOPIC_BRANCH_ID_BYTES_MAX": "The id of a message to a topic",
    "ATTEMPTS_MAX": "The highest retry limit of a branch",
    "METADATA_BYTES_MAX": "The metadata of one transaction, keys and values together",
    "METADATA_KEY_BYTES_MAX": "The key of a metadata entry; visible ASCII",
    "CALL_TIMEOUT_MS_MIN": "The shortest call timeout of an action",
    "CALL_TIMEOUT_MS_MAX": "The longest call timeout of an action",
    "RATE_LIMIT_NAME_BYTES_MAX": "The name of a rate limit",
    "RATE_PER_SECOND_MIN": "The lowest rate limit, in requests a second",
    "RATE_PER_SECOND_MAX": "The highest rate limit, in requests a second",
    "CALL_REQUESTS_MAX": "The requests that one call counts as under a rate limit",
    "RETRY_AFTER_MS_MAX": "The longest delay that a participant may request with RETRY",
    "HTTP_BODY_BYTES_MAX": "The body of a request over HTTP",
    "HTTP_HEAD_BYTES_MAX": "The path and the headers of a request over HTTP",
    "HTTP_SEND_MS_MAX": "The time in which a client must send a request over HTTP",
    "HTTP_WAIT_MS_MAX": "The longest wait that `Prefer: wait` selects",
    "HTTP_CONNECTIONS_MAX": "Connections to `http-listen`; also 40 % of the limit of open files",
    "TIMELINE_ENTRIES_MAX": "Entries of one transaction's timeline; new ones replace the middle",
    "REPEATED_ANSWERS_MAX": "Calls of an operation that fail alike and each get a timeline entry",
    "BULK_TRANSACTIONS_MAX": "Transactions that the preview of a bulk command reads",
    "BULK_RATE_DEFAULT": "Transactions that a bulk command changes per second, by default",
    "BULK_RATE_MAX": "Transactions that a bulk command changes per second",
    "SKIP_WAIT_MS": "Time that a skip waits for its participant, over all instances",
    "LOST_PIVOT_CALL_MS": "Time after a pivot's unanswered call in which `--for-pivot` is rejected",
    "BULK_RESULT_WAIT_MS": "Time that a bulk retry waits for the results of calls in flight",
    "TRAFFIC_NAMES_MAX": "Names of transactions in the history of the traffic; further ones are "
    "counted together",
    "TRAFFIC_ACTIONS_MAX": "Actions in the history of the traffic; further ones are counted "
    "together",
    "PAGE_SIZE_MAX": "Transactions on one page of a search, and xids in one `GetDecisions`",
    "REMAINING_COUNT_MAX": "Matches that are counted after a page of a search; a list then reports "
    "at least this number",
    "ENDPOINT_BYTES_MAX": "A participant's endpoint",
    "WAITING_STARTS_MAX": "New transactions that wait for the first response of a participant",
    "CERTIFICATE_BYTES_MAX": "The certificate that an instance sends with its registration",
    "ENDPOINT_ADDRESSES_MAX": "Addresses of an endpoint's host name to which the coordinator "
    "connects",
    "EARLIER_CALL_KEYS_MAX": "Rotations of its call key that an instance can miss and still accept "
    "calls",
    "SURPLUS_ANSWERS_MAX": "Answers on a participant's stream beyond two for each call; a further "
    "one ends the stream",
    "INSTANCE_BYTES_MAX": "The name of a participant's instance",
    "INSTANCES_MAX": "Instances of one participant",
    "PARTICIPANTS_MAX": "Participants of one coordinator",
    "ACTIONS_MAX": "Actions of one participant",
    "REGISTRATIONS_BURST_MAX": "Registrations and deregistrations with one token, "
    "at one coordinator in quick succession",
    "REGISTRATIONS_PER_SECOND_MAX": "Further ones in a second",
    "REPLAYS_MAX": "Operations in one request of `trypact reconcile --apply`",
    "FAILOVER_SILENCE_MS_MAX": "Wait for a coordinator after a failover of the journal, before its "
    "last commits count as lost",
    "AFFINITY_BRANCHES_MAX": "Open branches whose Confirm or Cancel one coordinator sends to the "
    "instance of their Try; beyond that, the oldest go to any instance",
    "DEREGISTRATION_WAIT_MS_MAX": "Wait of a deregistration for the open branches of its instance",
    "REGISTRY_WAIT_MS_MAX": "Wait of a command until all coordinators have loaded its change "
    "of a participant",
    "SUBSCRIPTION_WAIT_MS_MAX": "The same wait of one request that registers a new subscription, "
    "which is then retried",
    "INHERITED_TOPICS_MAX": "Subscriptions of a participant that its release does not declare",
    "OUTBOXES_MAX": "Outboxes whose relays report their backlog",
    "OUTBOX_NAME_BYTES_MAX": "Name of an outbox in the report of a relay",
    "RELAY_BYTES_MAX": "Payloads in flight at which a relay stops claiming",
    "RELAY_CLAIM_BYTES_MAX": "Payloads in one claim of a relay",
    "RELAY_REPORT_INTERVAL_MS": "Interval between the reports of a relay",
    "RELAY_SILENCE_MS_MAX": "Time without a report after which the console shows a relay as silent",
    "TRY_HANDLER_FAILURES_MAX": "Failures of its handler after which a Try without a retry budget "
    "cancels its transaction",
    "FAST_RETRIES_MAX": "Failed calls of an operation after which the shortest delay of a RETRY "
    "answer grows by 10 ms with each failure, up to 1 s",
    "HANDOVERS_PER_HOUR_MAX": "Handovers of a coordinator because it cannot reach the "
    "participants of one token",
    "ORPHANED_XIDS_MAX": "Transactions with orphaned reservations listed for a participant",
    "DATABASE_BYTES_MAX": "The name of one of a participant's databases",
    "INSPECTED_BRANCHES_MAX": "Branches that one `Inspect` names",
    "INSPECTED_ROWS_MAX": "Fence rows in one answer to `Inspect`",
    "INSPECT_CURSOR_BYTES_MAX": "The cursor in an answer to `Inspect`",
    "INSPECT_ANSWER_BYTES_MAX": "The body of an answer to `Inspect` over HTTP",
    "TOKENS_MAX": "Tokens that are neither revoked nor expired",
    "SCOPES_MAX": "Scopes of one token",
    "TOKEN_BYTES_MIN": "The shortest token of `trypact token create --secret-file`",
    "TOKEN_BYTES_MAX": "The longest token; visible ASCII",
    "SIGNING_KEY_BYTES_MIN": "The shortest key in the signing secret of a participant",
    "SIGNING_KEY_BYTES_MAX": "The longest key in the signing secret of a participant",
    "SECRET_HEADERS_BYTES_MAX": "All secret headers of a participant, as lines",
    "EXCEPTION_BYTES_MAX": "The type, the file, the function or the host of a handler's exception; "
    "a longer one is cut",
    "EXCEPTION_MESSAGE_BYTES_MAX": "The message of a handler's exception; a longer one is cut",
    "LATE_HTTP_CALLS_MAX": "Calls to one URL whose answers are still accepted after their timeout",
    "HTTP_BATCH_CALLS_MAX": "Calls in one batch over HTTP; further calls form another batch",
    "HTTP_BATCH_BYTES_MAX": "The body of one batch over HTTP; a larger call is sent alone",
    "HTTP_BATCH_MS_MAX": "The time after which the calls of a batch over HTTP are sent alone",
    "HTTP_BATCH_WAIT_MS_MAX": "The wait of a batch for single calls of its handler that hang",
    "TOKEN_LIFETIME_MS_MAX": "The longest lifetime of a token, and the longest overlap",
}


def limit_description(name: str) -> str:
    if name not in LIMIT_DESCRIPTIONS:
        sys.exit(f"{name} has no description: add it to LIMIT_DESCRIPTIONS in tools/reference.py")
    return LIMIT_DESCRIPTIONS[name]


def limits_page() -> str:
    entries = [
        definition(name, readable(name, value), f"{limit_description(name)}.")
        for name, value in vars(limits).items()
        if name.isupper()
    ]
    return LIMITS_HEAD + "".join(entries)


def readable(name: str, value: int) -> str:
    if "_BYTES_" in name:
        for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
            if value >= size and value % size == 0:
                return f"{value // size} {unit}"
        return f"{value} bytes"
    if "_MS_" in name:
        return write_ms(value)
    return f"{value:,}"


CONFIGURATION_HEAD = """\
# Coordinator configuration

`trypact serve` and `trypact dev` read their settings from flags, environment variables and a TOML
file (`--config FILE` or `TRYPACT_CONFIG`). Flags override environment variables, which override the
file. The keys of the file are the flags without the leading dashes, as in
[deploy/coordinator.toml](../../deploy/coordinator.toml).
[Durations](commands.md#durations-and-times) need a unit, as in `250ms`, `5s` or `6mo`.

The coordinator refuses to start if an unknown variable differs by at most two letters from a
setting that is not set, as `TRYPACT_RETENSION` does. It ignores other unknown variables.

`trypact dev` has two other defaults: the journal `sqlite:///trypact-dev.db` and the HTTP address
`127.0.0.1:7080`.
"""


def configuration_page() -> str:
    entries = []
    for name, field in settings.FIELDS.items():
        values = f"`{settings.variable_of(name)}`"
        if default := settings.written_default(name):
            values += f", default `{default}`"
        entries.append(definition(f"--{settings.key_of(name)}", values, field.metadata["help"]))
    return CONFIGURATION_HEAD + "".join(entries)


METRICS_HEAD = """\
# Prometheus metrics

The coordinator exports these metrics for Prometheus at `/metrics`; see
[Monitoring and alerts](../how-to/monitor.md). Counters start at 0 with the process. Ages are
measured with the journal's clock. The standard `process_` metrics are exported too.

A transaction is **settled** when all its tcc and saga branches are done, and **closed** when its
deliveries are done too. Until it is closed it is **open**, so a settled transaction with pending
deliveries counts as open.
"""

METRICS_TAIL = """
## Outbox and inbox metrics

[A relay](../how-to/monitor.md#relays) exports the gauges of its outbox, and reads them every 10 s.
A Python service [exports them](../how-to/outbox.md#alerts) through OpenTelemetry. Their label
`trypact_name` is the relay's `--name`, or the name that was passed to `observe_messages`.

| metric | value |
| --- | --- |
| `trypact_outbox_oldest_message_age_seconds` | the age of the oldest undelivered message that \
is neither dead nor blocked by its key; 0 if there is none |
| `trypact_outbox_dead_messages` | the number of dead messages in an outbox |
| `trypact_outbox_skipped_events` | the number of events of the last hour that had no subscriber, \
for each `topic` that has any |
| `trypact_outbox_open_messages` | the number of undelivered events, copies and messages; only \
from a relay |
| `trypact_relay_up` | 1 while the relay can read its outbox; otherwise 0, and its other gauges \
are absent |
| `trypact_inbox_dead_messages` | the number of dead messages of a consumer group |
"""


def metrics_page() -> str:
    entries = []
    for name, metric in METRICS.items():
        values = metric.kind.value
        if metric.labels:
            values += ", by " + ", ".join(f"`{label}`" for label in metric.labels)
        entries.append(definition(name, values, metric.help))
    return METRICS_HEAD + "".join(entries) + METRICS_TAIL


def pages() -> dict[str, str]:
    return {
        "limits.md": limits_page(),
        "configuration.md": configuration_page(),
        "metrics.md": metrics_page(),
    }
