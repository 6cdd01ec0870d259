"""The root of the SDK's errors, and the errors that payloads and outcomes raise.

`trypact.errors` exports them with all others. They are defined apart, because the errors of a
transaction carry its `Outcome`, whose methods raise these.
"""

import sys
from typing import Any

from trypact._shared.protocol.refusals import decode_reason, encode_reason
from trypact._shared.protocol.text import shorten


class TrypactError(Exception):
    """The base class of all errors of the SDK.

    >>> try:
    ...     await client.get("order-0")
    ... except TrypactError as error:
    ...     print(error.code)
    UNKNOWN_TRANSACTION
    """

    # The stable google.rpc.ErrorInfo reason; empty for errors that coordinators do not send.
    code: str = ""

    def __init__(self, message: str = "") -> None:
        summary = (type(self).__doc__ or "").partition("\n\n")[0]
        super().__init__(message or " ".join(summary.split()))

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, pickle passes `args` to the constructor, but subclasses have other parameters.
        return Exception.__new__, (type(self), *self.args), vars(self)


class RequestRefused(TrypactError):
    """The request was rejected and changed nothing; the caller must correct it."""


class UnknownBranch(RequestRefused):
    """The transaction has no branch with this id."""

    code = "UNKNOWN_BRANCH"


class AlreadyConfirmed(RequestRefused):
    """The transaction is already confirmed; a decision never changes.

    `cancel` raises this error if it is too late, as when the buyer has paid.

    A retried interactive transaction raises it after the retention period, when the coordinator has
    only the outcome and no Try results. The retry also raises it if one of its calls has succeeded
    although the called service has not joined again. `Outcome.value` raises it if the coordinator
    no longer has the value.
    """

    code = "ALREADY_CONFIRMED"
    # Whether `cancel` has raised it. A route must not answer that with 410, which the client of a
    # DELETE request would interpret as a success.
    rejects_cancel = False


class PayloadError(TrypactError):
    """A payload cannot be encoded or decoded.

    Attributes:
        field: the path of the invalid field, "lines[0].sku"; empty for the whole payload.
        why: the reason, which continues a sentence about the field, as "is missing" does.
        is_sentence: whether `why` is a sentence of its own instead, such as a validator's message.

        >>> tcc("inventory.reserve", {"pieces": {1, 2}})
        Traceback (most recent call last):
        trypact.errors.PayloadError: payload.pieces is of type set, which is not supported (for ...)
    """

    # The field's type, such as "an integer", if our own decoder has found another type in JSON.
    _expected = ""

    def __init__(self, field: str, why: str, *, is_sentence: bool = False) -> None:
        self.field = field
        self.why = why
        self.is_sentence = is_sentence
        if is_sentence:
            super().__init__(f"{field}: {why}" if field else why)
        else:
            super().__init__(f"{field or 'the value'} {why}")


class HandlerAnswer(TrypactError):
    """A response that a handler gives by raising an exception. It is not a failure."""


class Refuse(HandlerAnswer):
    """Refuses the call for a business reason. Refusing a Try cancels the transaction.

    A handler raises or returns it: `raise Refuse("out_of_stock", "3 wanted, 2 left")`. Its
    database changes are rolled back, and the initiator reads `refusal.code` and `refusal.text` of
    its error or outcome. The attribute `reason` has both in one string, cut to 1 KiB.

    Args:
        reason: a machine-readable code of at most 64 ASCII letters, digits, "_", "." and "-".
            Without `text`, it can also be a sentence, or the `reason` of another refusal.
        text: the explanation, which the initiator may show to its user.
        failed: marks a technical failure that a retry would not fix. The initiator gets
            TransactionFailed. Raise any other exception if a retry may help.

    Raises:
        ValueError: `text` is given, and `reason` is not a valid code.

    >>> def try_(call: trypact.Call[dict[str, int]], connection):
    ...     if call.request["pieces"] <= 0:
    ...         raise Refuse("invalid_amount")
    """

    text: str

    def __init__(
        self,
        reason: str = "refused without a reason",
        text: str | None = None,
        *,
        failed: bool = False,
    ) -> None:
        self.reason = shorten(str(reason) if text is None else encode_reason(reason, str(text)))
        self.code, self.text = decode_reason(self.reason)
        self.failed = failed
        # Python sets it only for a raised exception, and a batch handler returns its refusals.
        self.__context__ = sys.exception()
        super().__init__(self.reason)


# Tracebacks and pickles name the public module.
for _error in (
    TrypactError,
    RequestRefused,
    UnknownBranch,
    AlreadyConfirmed,
    PayloadError,
    HandlerAnswer,
    Refuse,
):
    _error.__module__ = "trypact.errors"
