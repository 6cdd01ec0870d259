"""Every limit at its exact edge, and the field that each error names."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact_coordinator.core.errors import InvalidArgument, LimitExceeded
from trypact_coordinator.core.transaction import BranchSpec, DeliverOn, Kind, Spec
from trypact_coordinator.core.validation import (
    check_branches,
    check_participant,
    check_size,
    check_spec,
    check_xid,
    fingerprint,
)

SPEC = Spec(xid="x", name="order.submit", timeout_ms=1000, fingerprint=b"")
STOCK = BranchSpec(id="stock", kind=Kind.TCC, action="inventory.reserve")


def assert_rejected(error: type[InvalidArgument], field: str, check, *args) -> None:
    with pytest.raises(error) as caught:
        check(*args)
    assert type(caught.value) is error
    assert caught.value.field == field


@pytest.mark.parametrize(
    "xid", ["", " ", "a b", "a\nb", "a\x00b", "naïve", "a\u200bb", "\t", "a\x7f"], ids=repr
)
def test_xid_must_be_visible_ascii(xid: str):
    assert_rejected(InvalidArgument, "xid", check_xid, xid)


def test_xid_may_contain_quotes_and_punctuation():
    for xid in ("'", '"', "';--", "order:1", "order:10", "%s", "{}", "../.."):
        check_xid(xid)


def test_xid_length_is_limited():
    check_xid("x" * limits.XID_BYTES_MAX)
    assert_rejected(LimitExceeded, "xid", check_xid, "x" * (limits.XID_BYTES_MAX + 1))
    assert_rejected(LimitExceeded, "xid", check_xid, "x" * 4096)


@pytest.mark.parametrize(
    ("field", "most"),
    [
        ("name", limits.NAME_BYTES_MAX),
        ("trace_parent", limits.TRACE_PARENT_BYTES_MAX),
    ],
)
def test_text_field_length_is_limited_in_bytes(field: str, most: int):
    check_spec(replace(SPEC, **{field: "x" * most}))
    assert_rejected(LimitExceeded, field, check_spec, replace(SPEC, **{field: "x" * (most + 1)}))
    assert_rejected(
        LimitExceeded, field, check_spec, replace(SPEC, **{field: "ü" * (most // 2 + 1)})
    )


@pytest.mark.parametrize("name", ["", "a\nb", "\x1b[31m"], ids=repr)
def test_transaction_name_must_be_printable(name: str):
    assert_rejected(InvalidArgument, "name", check_spec, replace(SPEC, name=name))


def test_timeout_is_limited():
    for timeout_ms in (limits.TIMEOUT_MS_MIN, limits.TIMEOUT_MS_MAX):
        check_spec(replace(SPEC, timeout_ms=timeout_ms))
    for timeout_ms in (-1, 0, limits.TIMEOUT_MS_MAX + 1):
        assert_rejected(
            InvalidArgument, "timeout_ms", check_spec, replace(SPEC, timeout_ms=timeout_ms)
        )


def test_labels_are_limited_in_number_and_length():
    full = tuple((f"k{n}", "v") for n in range(limits.LABELS_MAX))
    check_spec(replace(SPEC, labels=full))
    assert_rejected(LimitExceeded, "labels", check_spec, replace(SPEC, labels=(*full, ("k", "v"))))
    key, value = "k" * limits.LABEL_KEY_BYTES_MAX, "v" * limits.LABEL_VALUE_BYTES_MAX
    check_spec(replace(SPEC, labels=((key, value),)))
    assert_rejected(
        LimitExceeded, "labels", check_spec, replace(SPEC, labels=((key + "k", value),))
    )
    assert_rejected(
        LimitExceeded, "labels[k]", check_spec, replace(SPEC, labels=(("k", value + "v"),))
    )
    assert_rejected(InvalidArgument, "labels", check_spec, replace(SPEC, labels=(("a b", "v"),)))


def many(count: int, start: int = 0) -> tuple[BranchSpec, ...]:
    return tuple(replace(STOCK, id=f"b{n}") for n in range(start, start + count))


def test_number_of_branches_is_limited():
    check_branches(many(limits.BRANCHES_MAX))
    assert_rejected(LimitExceeded, "branches", check_branches, many(limits.BRANCHES_MAX + 1))
    check_branches(many(1, limits.BRANCHES_MAX - 1), many(limits.BRANCHES_MAX - 1))
    assert_rejected(
        LimitExceeded, "branches", check_branches, many(1, 999), many(limits.BRANCHES_MAX)
    )


def test_branch_id_is_limited_and_unique():
    check_branches([replace(STOCK, id="b" * limits.BRANCH_ID_BYTES_MAX)])
    over = replace(STOCK, id="b" * (limits.BRANCH_ID_BYTES_MAX + 1))
    assert_rejected(LimitExceeded, "branches[0].id", check_branches, [over])
    assert_rejected(
        InvalidArgument, "branches[1].id", check_branches, [STOCK, replace(STOCK, id="")]
    )
    assert_rejected(InvalidArgument, "branches[1].id", check_branches, [STOCK, STOCK])
    assert_rejected(InvalidArgument, "branches[0].id", check_branches, [STOCK], [STOCK])


def test_payload_size_is_limited():
    check_branches([replace(STOCK, payload=bytes(limits.PAYLOAD_BYTES_MAX))])
    over = replace(STOCK, payload=bytes(limits.PAYLOAD_BYTES_MAX + 1))
    assert_rejected(LimitExceeded, "branches[0].payload", check_branches, [over])


def test_total_payload_size_is_limited():
    count = limits.TRANSACTION_BYTES_MAX // limits.PAYLOAD_BYTES_MAX
    full = [replace(b, payload=bytes(limits.PAYLOAD_BYTES_MAX)) for b in many(count)]
    check_branches(full)
    assert_rejected(
        LimitExceeded, "branches.payload", check_branches, [*full, replace(STOCK, payload=b"1")]
    )
    assert_rejected(
        LimitExceeded, "branches.payload", check_branches, [replace(STOCK, payload=b"1")], full
    )


def test_action_length_is_limited():
    half = "a" * limits.ACTION_HALF_BYTES_MAX
    check_branches([replace(STOCK, action=f"{half}.{half}")])
    over = replace(STOCK, action=f"{half}.{half}a")
    assert_rejected(LimitExceeded, "branches[0].action", check_branches, [over])


@pytest.mark.parametrize(
    "action", ["", "a", "a.", ".b", "a.b.c", "A.b", "a.B", "1a.b", "a-b.c", "a.b\n", "ä.b", "a. b"]
)
def test_action_must_be_participant_dot_verb(action: str):
    assert_rejected(
        InvalidArgument, "branches[0].action", check_branches, [replace(STOCK, action=action)]
    )


def test_delay_is_limited():
    notice = replace(STOCK, kind=Kind.NOTICE)
    check_branches([replace(notice, delay_ms=limits.DELAY_MS_MAX)])
    for delay_ms in (-1, limits.DELAY_MS_MAX + 1):
        over = replace(notice, delay_ms=delay_ms)
        assert_rejected(InvalidArgument, "branches[0].delay_ms", check_branches, [over])


@pytest.mark.parametrize("kind", [Kind.TCC, Kind.SAGA])
def test_on_and_delay_are_rejected_for_tcc_and_saga(kind: Kind):
    on_cancel = replace(STOCK, kind=kind, on=DeliverOn.CANCEL)
    assert_rejected(InvalidArgument, "branches[0].on", check_branches, [on_cancel])
    delayed = replace(STOCK, kind=kind, delay_ms=1)
    assert_rejected(InvalidArgument, "branches[0].delay_ms", check_branches, [delayed])


def test_after_rejects_unknown_duplicate_and_later_branches():
    notice = replace(STOCK, id="sms", kind=Kind.NOTICE)
    for after in (("missing",), ("stock", "stock"), ("sms",), ("money",)):
        money = replace(STOCK, id="money", after=after)
        with pytest.raises(InvalidArgument) as caught:
            check_branches([money], [STOCK, notice])
        assert caught.value.field in ("branches[0].after", "branches.after")
    check_branches([replace(notice, id="mail", after=("sms", "stock"))], [STOCK, notice])


def test_participant_name_must_be_a_short_lower_case_word():
    check_participant("a" * limits.ACTION_HALF_BYTES_MAX)
    assert_rejected(
        LimitExceeded, "participant", check_participant, "a" * (limits.ACTION_HALF_BYTES_MAX + 1)
    )
    for name in ("", "A", "a.b", "a b", "1"):
        assert_rejected(InvalidArgument, "participant", check_participant, name)


def test_free_text_is_limited_only_in_size():
    check_size("reason", "FAILURE\n ONGOING ' \"", limits.REASON_BYTES_MAX)
    assert_rejected(
        LimitExceeded, "reason", check_size, "reason", "ü" * 513, limits.REASON_BYTES_MAX
    )


ids = st.text(st.characters(min_codepoint=33, max_codepoint=126), min_size=1, max_size=4)
specs = st.builds(
    BranchSpec,
    id=ids,
    kind=st.sampled_from(Kind),
    action=st.sampled_from(["a.b", "a.bb", "aa.b"]),
    payload=st.binary(max_size=6),
    after=st.lists(ids, max_size=3).map(tuple),
    on=st.sampled_from(DeliverOn),
    delay_ms=st.integers(0, 300),
)
contents = st.tuples(st.text(max_size=4), st.integers(1, 300), st.lists(specs, max_size=3))


@given(contents, contents)
def test_fingerprint_is_equal_only_for_equal_contents(one, other):
    assert (fingerprint(*one) == fingerprint(*other)) == (one == other)


@given(st.binary(min_size=1, max_size=12), st.data())
def test_fingerprint_separates_adjacent_payloads(blob: bytes, data: st.DataObject):
    """Payloads `ab`, `c` differ from payloads `a`, `bc`."""
    cuts = [data.draw(st.integers(0, len(blob))) for _ in range(2)]
    one, other = (
        fingerprint(
            "n", 1, [replace(STOCK, payload=blob[:cut]), replace(STOCK, payload=blob[cut:])]
        )
        for cut in cuts
    )
    assert (one == other) == (cuts[0] == cuts[1])


def test_metadata_is_limited_in_size():
    half = limits.METADATA_BYTES_MAX // 2
    full = (("k" * 64, "v" * (half - 64)), ("l", "ü" * (half // 2 - 1) + "v"))
    check_spec(replace(SPEC, metadata=full))
    for more in (*full, ("m", "")), (full[0], ("l", full[1][1] + "v")):
        assert_rejected(LimitExceeded, "metadata", check_spec, replace(SPEC, metadata=more))
    assert_rejected(
        LimitExceeded, "metadata", check_spec, replace(SPEC, metadata=(("k" * 65, ""),))
    )
    assert_rejected(InvalidArgument, "metadata", check_spec, replace(SPEC, metadata=(("", "v"),)))


def test_fingerprint_covers_metadata():
    plain, acme, other = (
        fingerprint("n", 1, [STOCK], metadata)
        for metadata in ((), (("tenant", "acme"),), (("tenant", "other"),))
    )
    assert len({plain, acme, other}) == 3
    assert plain == fingerprint("n", 1, [STOCK])


def test_fingerprint_stays_the_same_across_releases():
    """Otherwise a request that is retried after an upgrade would be an XidConflict."""
    assert fingerprint("n", 1, [STOCK]).hex() == "a07153f66ff5b5125e7490dc210b5d22"


def test_fingerprint_has_16_bytes():
    assert fingerprint("n", 1, [STOCK]) == fingerprint("n", 1, [replace(STOCK)])
    assert len(fingerprint("n", 1, [])) == 16
