"""Fence rows of 0.9.0 with each of its phrases, and the same rows after their conversion."""

import hashlib
import json

VALUES = r'{"id":"ü\"\\ \ud83d","n":1.50,"at":":after 100%"}'
WITH_VALUES = {"generated": VALUES}
RECORD = '["free purse",{"z":":id","a":":n"},"free","held",null,":n",null]'
COUNTER = {"counter_checksum": "3fc6367f", "counter_declaration": json.loads(RECORD)}
EXPIRY = 1_800_000_000_000_001
HEADER, COORDINATOR_HEADER = (
    b"\xff\x00trypact-expires" + (flag + EXPIRY).to_bytes(8) for flag in (0, 2**63)
)
# The status, result and reason of 0.9.0, and then the converted result, reason and details.
CASES = [
    ("TRIED", b"null", "", b"null", "", None),
    ("CONFIRMED", b"failed", "", b"failed", "", None),
    ("REFUSED", b"", "skipped: \x1f ü", b"", "skipped: \x1f ü", None),
    ("REFUSED", b"", "runs again", b"", "runs again", None),
    ("REFUSED", b"failed", "", b"", "", {"failed": True}),
    ("REFUSED", b"failed", "no cancel", b"", "no cancel", {"failed": True}),
    ("REFUSED delivery", b"", "runs again", b"", "", {"run_number": 2}),
    ("REFUSED delivery", b"", "runs again 12", b"", "", {"run_number": 12}),
    ("TRY_PENDING", b"", "refused: ", b"", "", {"declined": True}),
    ("TRY_PENDING", b"7", "refused: failed: 😀", b"7", "failed: 😀", {"declined": True}),
    (
        *("TRY_PENDING", b"", f"failed: no\x1f{VALUES}"),
        *(b"", "no", {"declined": True, "failed": True, **WITH_VALUES}),
    ),
    ("TRY_PENDING", b"", "no cancel", b"", "", {"no_cancel": True}),
    ("TRY_PENDING", b"", f"no cancel\x1f{VALUES}", b"", "", {"no_cancel": True, **WITH_VALUES}),
    ("TRY_PENDING", b"null", "no cancel", b"", "", {"no_cancel": True, "repeated": True}),
    ("TRY_PENDING", b'"page"', "no cancel", b'"page"', "", {"no_cancel": True, "repeated": True}),
    ("TRY_PENDING", b"", f"repeated\x1f{VALUES}", b"", "", {"repeated": True, **WITH_VALUES}),
    ("TRY_PENDING", b"null", f"\x1f{VALUES}", b"null", "", WITH_VALUES),
    ("TRY_PENDING", b"", "running in Python", b"", "", {"running": True}),
    ("CONFIRM_PENDING", b"7", "running in 17 runs again 3", b"7", "", {"running": True}),
    ("CANCEL_PENDING", b"7", "runs again 3", b"7", "", {"run_number": 3}),
    ("DELIVER_PENDING", b"", f"runs again\x1f{VALUES}", b"", "", {"run_number": 2, **WITH_VALUES}),
    ("TRIED", b"7", "runs again", b"7", "", {"run_number": 2}),
    ("TRIED", b"", f"\x1f{VALUES}", b"", "", WITH_VALUES),
    ("TRIED", b"", f"effect: 3fc6367f {RECORD}", b"", "", COUNTER),
    ("TRIED", b"", f"effect: 3fc6367f {RECORD}\x1f{VALUES}", b"", "", COUNTER | WITH_VALUES),
    ("TRIED", b"", "skipped: TRY_PENDING", b"", "", {"skipped_from": "TRY_PENDING"}),
    ("CANCELLED", b"7", "skipped: MISSING", b"7", "", {"skipped_from": "MISSING"}),
    ("TRIED", HEADER, "", b"", "", {"expires_at": EXPIRY}),
    (
        *("TRIED", COORDINATOR_HEADER + b"\xff7", f"\x1f{VALUES}"),
        *(b"\xff7", "", {"expires_at": EXPIRY, "coordinator_clock": True, **WITH_VALUES}),
    ),
    ("CANCELLED", HEADER, "skipped: TRIED", b"", "", {"skipped_from": "TRIED"}),
    ("CONFIRMED", HEADER, "", b"", "", None),
    ("CANCEL_PENDING", HEADER + b"7", "", b"7", "", None),
    ("CONFIRMED", COORDINATOR_HEADER + b"7", f"\x1f{VALUES}", b"7", "", None),
    # An earlier status has left these reasons behind.
    ("TRIED", b"", "no cancel", b"", "", None),
    ("CONFIRMED", b"7", f"effect: 3fc6367f {RECORD}\x1f{VALUES}", b"7", "", None),
    ("CANCELLED", b"", "runs again 3", b"", "", None),
]


def former_row(xid, status, result, reason, branch_id="b", action="inventory.reserve"):
    status, _, is_delivery = status.partition(" ")
    key = {"xid": xid, "branch_id": branch_id, "action": action}
    columns = {"kind": "message" if is_delivery else "tcc", "status": status, "result": result}
    return key | columns | {"reason": reason, "created_at": 1, "updated_at": 2, "not_after": 3}


def side_row(xid, branch_id, values):
    side_id = "\x1f" + hashlib.sha256(branch_id.encode()).hexdigest()[:32]
    return former_row(xid, "CANCELLED", values.encode(), "", side_id, "") | {"kind": "saga"}


def converted_row(former, result, reason, details):
    kept = {name: value for name, value in former.items() if name != "kind"}
    changed = {"result": result, "reason": reason, "details": details}
    return kept | {"branch_kind": former["kind"]} | changed


FORMER = [former_row(str(number), *case[:3]) for number, case in enumerate(CASES)]
CONVERTED = [converted_row(row, *case[3:]) for row, case in zip(FORMER, CASES, strict=True)]
# Two steps of one transaction have side rows. Those of a finished and a missing step are left over.
for branch_id, values in ("pay", VALUES), ("ship", "{}"):
    FORMER += [former_row("p", "TRY_PENDING", b"", "no cancel", branch_id)]
    CONVERTED += [converted_row(FORMER[-1], b"", "", {"no_cancel": True, "generated": values})]
    FORMER += [side_row("p", branch_id, values)]
FORMER += [side_row("0", "b", VALUES), side_row("q", "b", VALUES)]


def by_key(rows):
    return {(row["xid"], row["branch_id"]): row for row in rows}


def assert_converted(rows):
    found = [row | {"details": json.loads(row["details"] or "null")} for row in rows.all()]
    assert by_key(found) == by_key(CONVERTED)
