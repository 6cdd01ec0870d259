"""The interface through which a participant runs the statements or the counter of an action."""

from collections.abc import Collection
from typing import TYPE_CHECKING, Protocol

from trypact._call import Call
from trypact._enums import Operation
from trypact._participant.sql.columns import Read
from trypact._participant.sql.execution import Execution
from trypact.fence._store import LoneStatement

if TYPE_CHECKING:
    from trypact._database.adapters.guard import SqlConnection
    from trypact.fence._sql.fence import SqlFence


class SqlAction(Protocol):
    """The operations of an action that are SQL. Its other operations are functions.

    A method that reaches a database raises UnfitTable if the action must not run there. A method
    that receives a call raises Refuse for an invalid request.
    """

    # Whether `effect` returns a record.
    records_effect: bool

    @property
    def operations(self) -> Collection[Operation]:
        """The operations that have an `execution`."""
        ...

    @property
    def is_counter(self) -> bool:
        """Whether the SDK has generated the SQL, which then cannot lose an update."""
        ...

    def writes(self, operation: Operation) -> bool:
        """Whether an operation is meant to change rows."""
        ...

    def check_database(self, database: str, read: Read) -> None:
        """Compare the action with a database before its first call."""
        ...

    def effect(self, call: Call[object]) -> str:
        """Return the record that a Try stores in its fence row, for its Confirm or Cancel."""
        ...

    def check_request(self, call: Call[object], connection: "SqlConnection") -> None:
        """Fail a Try or a message if an operation of its branch would lack a value or alter one."""
        ...

    def check_result(
        self, call: Call[object], result: object, encoded: bytes, connection: "SqlConnection"
    ) -> None:
        """Do the same for the result of a Try."""
        ...

    def execution(self, call: Call[object], effect: str, connection: "SqlConnection") -> Execution:
        """Return the execution of a checked call, whose fence row has the record `effect`."""
        ...

    def has_lines(self, operation: Operation) -> bool:
        """Whether an operation runs for each element of a list."""
        ...

    def is_one_statement(self, operation: Operation) -> bool:
        """Whether an operation changes one row, and neither returns nor reads a result."""
        ...

    def lone(self, call: Call[object], fence: "SqlFence[object]") -> LoneStatement | None:
        """Check such a call, and return its statement unless it needs several round trips."""
        ...
