"""The rate limit that a participant declares for an action."""

from dataclasses import dataclass

lazy from trypact._shared.protocol.rate_limits import check_rate_limit


@dataclass(frozen=True)
class RateLimit:
    """The rate at which the coordinators call the actions that have a limit with this name.

        PSP = trypact.RateLimit("psp", per_second=8)

        @payments.message(REFUND, rate_limit=PSP)
        def refund(call: Call[Refund], connection: Connection) -> None: ...

    Args:
        name: a lower-case identifier, such as the name of a provider. The actions of a participant
            with this name share the rate. If their rates differ, the lowest applies.
        per_second: the requests that all instances together may send in a second, from 0.001 to
            100,000. Declare a fifth less than the provider allows.
        requests: the most requests that one call of this action sends, from 1 to 100.

    Raises:
        TypeError: an argument has the wrong type.
        ValueError: an argument is invalid.
    """

    name: str
    per_second: float
    requests: int = 1

    def __post_init__(self) -> None:
        for field, value, types, expected in (
            ("name", self.name, str, "a string"),
            ("per_second", self.per_second, int | float, "a number"),
            ("requests", self.requests, int, "an integer"),
        ):
            if isinstance(value, bool) or not isinstance(value, types):
                raise TypeError(f"the {field} of a rate limit must be {expected}, got {value!r}")
        try:
            check_rate_limit(self.name, self.per_second, self.requests)
        except ValueError as error:
            raise ValueError(f"a rate limit {error}") from None
