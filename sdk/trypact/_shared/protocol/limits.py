"""The limits on sizes, counts and durations. docs/reference/limits.md is generated from this file.

Sizes are in bytes of UTF-8.
"""

XID_BYTES_MAX = 128
# The key of Python's `execute` and `attempt`, which leaves room for the number of an attempt.
OPERATION_KEY_BYTES_MAX = XID_BYTES_MAX - 8
BRANCH_ID_BYTES_MAX = 64
NAME_BYTES_MAX = 128
ACTION_HALF_BYTES_MAX = 64
DATABASE_BYTES_MAX = 64
TOPIC_BYTES_MAX = 128
# A message to a topic gets a suffix of up to 4 bytes for each subscriber.
TOPIC_BRANCH_ID_BYTES_MAX = BRANCH_ID_BYTES_MAX - 4
BRANCHES_MAX = 256
# Incoming calls of services that have joined one transaction.
JOINED_CALLS_MAX = 1024
# The receipts of these calls, one for each run. A further receipt replaces the oldest one, so that
# a request can be retried any number of times. A run that has lost a receipt cannot commit.
RECEIPTS_MAX = 2 * JOINED_CALLS_MAX
RUN_ID_BYTES_MAX = 64
PAYLOAD_BYTES_MAX = 256 * 1024
# Nesting of a payload. Python's stack would not hold much more; not checked for gRPC alone.
PAYLOAD_DEPTH_MAX = 64
# The exponent of a decimal in a payload or a result, in both directions. A decimal must also be
# below 1.8e308, as a float is.
DECIMAL_EXPONENT_MAX = 324
# All payloads of one transaction together. gRPC's limit for a message is 4 MiB.
TRANSACTION_BYTES_MAX = 2 * 1024 * 1024
# The results of one transaction, and the payloads of an interactive one, that the journal keeps in
# its row. Beyond that it appends them to another table.
INLINE_BYTES_MAX = 100_000
# The fields and list items of one request, without the values in its payloads.
REQUEST_FIELDS_MAX = 50_000
RESULT_BYTES_MAX = 64 * 1024
GENERATED_BYTES_MAX = 8 * 1024 * 1024
MYSQL_GENERATED_BYTES_MAX = 60 * 1024
# The results that one branch receives from its `after`. As strings in JSON, they can
# have twice their size.
SHARED_RESULTS_MAX = 8
# All results that a Confirm receives, with the ids and actions of the branches that follow it.
CONFIRM_RESULTS_BYTES_MAX = (SHARED_RESULTS_MAX + 1) * RESULT_BYTES_MAX
# The body of a call over HTTP, and the time in which it must arrive; checked by the SDK only.
# A replay carries the branch's own result too.
CALL_BYTES_MAX = PAYLOAD_BYTES_MAX + (SHARED_RESULTS_MAX + 1) * 2 * RESULT_BYTES_MAX + 32 * 1024
CALL_BODY_MS_MAX = 30 * 1000
REASON_BYTES_MAX = 1024
# The code of a refusal, which is a part of its reason.
REFUSAL_CODE_CHARACTERS_MAX = 64
# Each of the type, the file, the function and the host of a handler's exception.
EXCEPTION_BYTES_MAX = 256
EXCEPTION_MESSAGE_BYTES_MAX = 1024
ACTOR_BYTES_MAX = 128
# These three limit the rows of the audit log that a coordinator writes in a minute.
AUDITED_CALLS_MAX = 300
AUDITED_CALLS_WITHOUT_EFFECT_MAX = 20
AUDIT_ADDRESSES_MAX = 5
# The commands on further targets in a minute are not limited.
AUDIT_TARGETS_MAX = 10_000
LABELS_MAX = 16
LABEL_KEY_BYTES_MAX = 64
LABEL_VALUE_BYTES_MAX = 256
# Keys and values together. Every call of every branch contains them.
METADATA_BYTES_MAX = 2 * 1024
METADATA_KEY_BYTES_MAX = 64
TRACE_PARENT_BYTES_MAX = 64

TIMEOUT_MS_MIN = 1
TIMEOUT_MS_MAX = 30 * 24 * 3600 * 1000
# The timeout of the calls of one action.
CALL_TIMEOUT_MS_MIN = 100
CALL_TIMEOUT_MS_MAX = 3600 * 1000
# The rate limit of an action, and the requests that one of its calls counts as.
RATE_LIMIT_NAME_BYTES_MAX = 64
RATE_PER_SECOND_MIN = 0.001
RATE_PER_SECOND_MAX = 100_000
CALL_REQUESTS_MAX = 100
# A longer delay in a RETRY answer is shortened to this.
RETRY_AFTER_MS_MAX = 3600 * 1000
# After so many failed calls of an operation, the shortest delay of a RETRY answer grows by 10 ms
# with each further failure, up to one second.
FAST_RETRIES_MAX = 10
# A Try without a retry budget cancels its transaction after this many failures of its handler,
# unless it has answered PENDING.
TRY_HANDLER_FAILURES_MAX = 5
# A larger difference between the clocks of a participant and the coordinator is logged.
CLOCK_DIFFERENCE_MS_MAX = 1_000
DELAY_MS_MAX = 365 * 24 * 3600 * 1000
# The largest `attempts` budget of a branch.
ATTEMPTS_MAX = 1000

# The body of a request to the coordinator's HTTP server, and its request line with the headers.
HTTP_BODY_BYTES_MAX = 4 * 1024 * 1024
HTTP_HEAD_BYTES_MAX = 32 * 1024
# The time in which a client must send a complete request.
HTTP_SEND_MS_MAX = 60_000
# The longest wait that `Prefer: wait` can request.
HTTP_WAIT_MS_MAX = 300_000
# Connections to the HTTP server of one coordinator, and at most 40 % of its limit of open files.
HTTP_CONNECTIONS_MAX = 4096

TIMELINE_ENTRIES_MAX = 1024
# The timeline keeps this many equal answers of a branch. It must be at least
# TRY_HANDLER_FAILURES_MAX, because that budget counts the entries.
REPEATED_ANSWERS_MAX = 8
PAGE_SIZE_MAX = 1000
REMAINING_COUNT_MAX = 10_000
# Bulk commands of operators. The rates are transactions per second.
BULK_TRANSACTIONS_MAX = 100_000
BULK_RATE_DEFAULT = 100
BULK_RATE_MAX = 1000
BULK_RESULT_WAIT_MS = 10_000
# A skip waits this long for its participant, over all instances and databases.
SKIP_WAIT_MS = 20_000
# An operator cannot decide for a pivot until this long after a call that has got no answer.
LOST_PIVOT_CALL_MS = 300_000
# The history of the traffic adds further names and actions to one series, "(other)".
TRAFFIC_NAMES_MAX = 50
TRAFFIC_ACTIONS_MAX = 200

ENDPOINT_BYTES_MAX = 256
CERTIFICATE_BYTES_MAX = 4_096
WAITING_STARTS_MAX = 1_000
# gRPC opens a connection for each address, and a participant may control the DNS record.
ENDPOINT_ADDRESSES_MAX = 16
# Calls carry so many earlier keys too, because an instance may have missed several rotations.
EARLIER_CALL_KEYS_MAX = 3
# A stream ends if it returns so many more answers and empty messages than twice its calls. One
# message can contain two million empty answers, which would block the event loop for seconds.
SURPLUS_ANSWERS_MAX = 1_000
INSTANCE_BYTES_MAX = 128
INSTANCES_MAX = 256
PARTICIPANTS_MAX = 1024
ACTIONS_MAX = 256
# Registrations and deregistrations with the tokens of one participant at one coordinator: at once,
# and then in each second.
REGISTRATIONS_BURST_MAX = 2 * INSTANCES_MAX
REGISTRATIONS_PER_SECOND_MAX = 10
# A coordinator remembers which instance has run the Try for this many open branches, the newest.
AFFINITY_BRANCHES_MAX = 50_000
# A deregistration waits this long for its instance's open branches. Libraries give it 2 seconds.
DEREGISTRATION_WAIT_MS_MAX = 1_000
# A command waits this long until the other coordinators have loaded its change of a registration.
REGISTRY_WAIT_MS_MAX = 6_000
# The registration of a new subscription waits this long for the other coordinators, and must then
# be retried, because libraries and proxies give it little more than 2 seconds.
SUBSCRIPTION_WAIT_MS_MAX = 1_500
# The subscriptions that a participant keeps although its release lacks their actions.
INHERITED_TOPICS_MAX = 256
# The most outboxes whose relays can report their backlog, and the longest name of one.
OUTBOXES_MAX = 1024
OUTBOX_NAME_BYTES_MAX = 200
# The payloads that a relay has in flight. A claim takes at most an eighth of the free bytes.
RELAY_BYTES_MAX = 16 * 1024 * 1024
RELAY_CLAIM_BYTES_MAX = RELAY_BYTES_MAX // 8
# A relay reports at this interval. An outbox without a report for the longer time is a finding.
RELAY_REPORT_INTERVAL_MS = 10_000
RELAY_SILENCE_MS_MAX = 60_000
# The last commits of a coordinator count as lost if it has not confirmed a failover in this time.
FAILOVER_SILENCE_MS_MAX = 120_000
# Transactions with orphaned reservations that are listed for a participant.
ORPHANED_XIDS_MAX = 100
# The operations that one request replays.
REPLAYS_MAX = 100
# The branches that one Inspect names, and the rows and the cursor of its answer.
INSPECTED_BRANCHES_MAX = 200
INSPECTED_ROWS_MAX = 2_000
INSPECT_CURSOR_BYTES_MAX = 256
# The body of an answer to Inspect over HTTP.
INSPECT_ANSWER_BYTES_MAX = 2 * 1024 * 1024

# The handovers of one coordinator in an hour because it cannot reach the participants of one
# credential.
HANDOVERS_PER_HOUR_MAX = 3

# Tokens that are neither revoked nor expired.
TOKENS_MAX = 200
SCOPES_MAX = 256
TOKEN_BYTES_MIN = 32
TOKEN_BYTES_MAX = 512
# The key in the signing secret of a participant, as Standard Webhooks specifies it.
SIGNING_KEY_BYTES_MIN = 24
SIGNING_KEY_BYTES_MAX = 64
SECRET_HEADERS_BYTES_MAX = 8 * 1024
# The calls to one URL that have timed out, and whose connections stay open for a late answer.
LATE_HTTP_CALLS_MAX = 256
# One request with several calls of a batch handler, and its wait for single calls that hang.
HTTP_BATCH_CALLS_MAX = 32
HTTP_BATCH_BYTES_MAX = 256 * 1024
# At most MySQL's shortest lock timeout, so that no batch commits after its handler has caught one.
HTTP_BATCH_MS_MAX = 1000
HTTP_BATCH_WAIT_MS_MAX = 100
TOKEN_LIFETIME_MS_MAX = 10 * 365 * 24 * 3600 * 1000
