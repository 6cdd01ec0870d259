"""The fence over Redis, for services that keep their data in Redis.

Redis cannot roll back, so the fence uses optimistic locking. WATCH makes EXEC fail if a key has
changed since it was read, and MULTI queues writes until EXEC. The handler reads immediately and
queues its writes. The fence row is read before them and written with them. EXEC applies all writes
or none.

Each row is a JSON text. A sorted set contains the names of all rows, for cleanup.
"""

import json
import logging
import threading
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, TypeVar

from redis import Redis, exceptions
from redis.client import Pipeline

from trypact._database.errors import ErrorClass
from trypact._local_transactions.results import ENDED_TRANSACTION, require_finished
from trypact.call import FenceRequest
from trypact.clock import now_us
from trypact.errors import FenceUnavailable, ParticipantError
from trypact.fence import rules
from trypact.fence.local import LocalFence
from trypact.fence.rules import ExpiredPage, ExpiredRow, FenceRow, Key, Row, RowFilter, Status

logger = logging.getLogger("trypact.fence")

ResultT = TypeVar("ResultT")

# Separates xid and branch id. Both are visible ASCII, which sorts after a space.
_SEPARATOR: Final = " "
# Sorts directly after the separator, so it ends the range of one xid.
_RANGE_END: Final = "!"
# Rows that cleanup reads or deletes with one command, during which Redis serves no other client.
_PAGE_ROWS: Final = 200
_UNAVAILABLE = (
    exceptions.ConnectionError,
    exceptions.TimeoutError,
    exceptions.ClusterDownError,
    exceptions.OutOfMemoryError,
)


class RedisFence(LocalFence):
    """A fence in a Redis database.

    Handlers receive a redis-py pipeline that watches the fence row. They first `watch` and read the
    keys they depend on. Then they call `multi`, and the following writes are queued and applied
    together with the fence row:

        def reserve(call, redis):
            key = f"stock:{call.request.sku}"
            redis.watch(key)
            left = int(redis.get(key) or 0)
            if left < call.request.count:
                raise Refuse(f"OUT_OF_STOCK: {left} left")
            redis.multi()
            redis.decrby(key, call.request.count)

    The handler runs again if another client has changed a watched key. A writing command before
    `multi` raises ParticipantError, since it could not be rolled back.

    Args:
        client: a client of one Redis server, or of a Sentinel's master. A cluster is not supported,
            since the keys of one transaction can be on different nodes.
        prefix: the prefix of all keys of the fence.
        now: returns microseconds since 1970-01-01T00:00Z.

    Raises TypeError for another client.

    >>> import redis
    >>> fence = RedisFence(redis.Redis.from_url("redis://127.0.0.1:6379"))
    >>> fence.create_tables()
    >>> inventory = Participant("inventory", fence=fence)
    """

    def __init__(
        self,
        client: Redis,
        *,
        prefix: str = "trypact:fence",
        now: Callable[[], int] = now_us,
    ) -> None:
        if not isinstance(client, Redis) or isinstance(client, Pipeline):
            given = f"{type(client).__module__}.{type(client).__name__}"
            raise TypeError(f"client: is a {given}; allowed: a redis.Redis, which is not async")
        self._database = _Database(client, prefix)
        # `Event.wait` sleeps, since the event is never set.
        super().__init__(self._database, now=now, sleep=threading.Event().wait)

    def run_with_retries(
        self, attempt: Callable[[], ResultT], call: FenceRequest | None = None
    ) -> ResultT:
        """Run a local transaction; close the idle connections if the server may have changed."""

        def attempt_or_disconnect() -> ResultT:
            try:
                return attempt()
            except exceptions.ReadOnlyError as error:
                self._database.disconnect()
                # The error's own message contains the command with its data.
                raise FenceUnavailable("Redis is a read-only replica") from error
            except exceptions.TimeoutError:
                self._database.disconnect()
                raise

        return super().run_with_retries(attempt_or_disconnect, call)

    def create_tables(self) -> None:
        """Log a warning unless Redis persists writes. The fence needs no tables."""
        self._database.check_durability()

    @contextmanager
    def transaction(self) -> Iterator[Pipeline]:
        """Provide a pipeline for `complete`, and execute it unless the block raises.

        Raises redis.WatchError if a watched key has changed; then nothing was written.
        """
        with self._database.begin() as transaction:
            yield transaction.handle
            transaction.commit()


class _Pipeline(Pipeline):
    """A pipeline that rejects writes before `multi`."""

    def __init__(self, client: Redis, read_commands: Callable[[], frozenset[str]]) -> None:
        super().__init__(client.connection_pool, client.response_callbacks, True, None)
        self._read_commands = read_commands
        # The fence rows to write at EXEC; None deletes the row.
        self.rows: dict[Key, FenceRow | None] = {}
        # The error of a rejected write, which a handler may have caught.
        self.rejected: ParticipantError | None = None

    def immediate_execute_command(self, *args: Any, **options: Any) -> Any:
        """Run a reading command; raise ParticipantError for any other."""
        name = str(args[0]).upper()
        if name not in self._read_commands():
            self.rejected = ParticipantError(
                f"{name} before multi() could not be rolled back; allowed: read first, then call "
                "multi(), then write"
            )
            raise self.rejected
        return super().immediate_execute_command(*args, **options)  # type: ignore[no-untyped-call]


class _Database:
    """The `RowStore` of a Redis database."""

    def __init__(self, client: Redis, prefix: str) -> None:
        self._client = client
        self._prefix = prefix
        self._commands: frozenset[str] = frozenset()

    def disconnect(self) -> None:
        # Before version 7, a BlockingConnectionPool can only close all its connections.
        with suppress(TypeError):
            self._client.connection_pool.disconnect(inuse_connections=False)

    def check_durability(self) -> None:
        persistence: Any = self._client.info("persistence")
        if not int(persistence.get("aof_enabled", 0)):
            logger.warning(
                "Redis has no append-only file, so a crash can lose acknowledged writes and fence "
                "rows; set appendonly to yes and appendfsync to always"
            )

    @contextmanager
    def begin(self, lock_timeout_ms: int = 0) -> Iterator["_Transaction"]:
        # Redis has no locks to wait for.
        pipeline = _Pipeline(self._client, self._read_commands)
        try:
            yield _Transaction(pipeline, self._prefix)
        finally:
            pipeline.reset()

    def join(self, handle: Pipeline) -> "_Transaction":
        if not isinstance(handle, _Pipeline):
            raise TypeError("handle: allowed: the pipeline of `fence.transaction()`")
        return _Transaction(handle, self._prefix)

    def classify_error(self, error: Exception) -> ErrorClass:
        if isinstance(error, exceptions.WatchError):
            # Also raised if the connection was lost at EXEC. The row shows the outcome then.
            return ErrorClass.RETRYABLE
        return ErrorClass.UNAVAILABLE if isinstance(error, _UNAVAILABLE) else ErrorClass.NONE

    def expired_rows(self, after: str, before_us: int, limit: int) -> ExpiredPage:
        start, limit = f"[{after}{_RANGE_END}" if after else "-", min(limit, _PAGE_ROWS)
        names: list[Any] = self._client.zrangebylex(self._prefix, start, "+", 0, limit)
        last = ""
        if len(names) == limit:
            last = _text(names[-1]).partition(_SEPARATOR)[0]
            names += self._client.zrangebylex(
                self._prefix, f"({_text(names[-1])}", f"({last}{_RANGE_END}"
            )
        expired = [
            ExpiredRow(row.xid, row.branch_id, row.kind, row.status)
            for row in self._read_rows(self._client, list(map(_text, names)))
            if _is_expired(row, before_us) and any(rows.matches(row) for rows in rules.CHECKED)
        ]
        return ExpiredPage(expired, last)

    def delete_rows(self, rows: Sequence[ExpiredRow], before_us: int, removable: RowFilter) -> int:
        names = [_name((row.xid, row.branch_id)) for row in rows]
        with self._client.pipeline() as pipeline:
            # If a call changes one of the rows, EXEC fails and the fence repeats the deletion.
            pipeline.watch(*self._keys(names))  # type: ignore[no-untyped-call]
            names = [
                _name((row.xid, row.branch_id))
                for row in self._read_rows(pipeline, names)
                if _is_expired(row, before_us) and removable.matches(row)
            ]
            if names:
                pipeline.multi()
                pipeline.delete(*self._keys(names))
                pipeline.zrem(self._prefix, *names)
                pipeline.execute()
        return len(names)

    def _read_rows(self, client: Redis, names: Sequence[str]) -> list[FenceRow]:
        texts: Any = client.mget(self._keys(names)) if names else ()
        return [row for row in map(_decode, texts) if row is not None]

    def _keys(self, names: Sequence[str]) -> list[str]:
        return [f"{self._prefix}:{name}" for name in names]

    def _read_commands(self) -> frozenset[str]:
        """Return the names of the commands that the server lists as read-only."""
        if not self._commands:
            commands: dict[Any, Any] = self._client.command()
            read_only = [
                _text(name).upper()
                for name, details in commands.items()
                if "readonly" in set(map(_text, details["flags"]))
            ]
            self._commands = frozenset([*read_only, "WATCH"])
        return self._commands


class _Transaction:
    """A `LocalTransaction` whose pipeline keeps changed rows until EXEC."""

    def __init__(self, pipeline: _Pipeline, prefix: str) -> None:
        self.handle = pipeline
        self._prefix = prefix
        self._subject = "the transaction"

    def insert(self, row: FenceRow) -> bool:
        key = row.xid, row.branch_id
        if self._load(key) is not None:
            return False
        self.handle.rows[key] = row
        return True

    def finish_tried(self, call: FenceRequest, now: int) -> None:
        """Do nothing: a row costs one read in any case."""

    def read(self, key: Key) -> Row | None:
        row = self._load(key)
        if row is None:
            return None
        return Row(row.action, row.kind, Status(row.status), row.result, row.reason)

    def lock(self, key: Key, now: int) -> None:
        self._load(key)

    def write(
        self, key: Key, status: Status, now: int, result: bytes = b"", reason: str = ""
    ) -> None:
        row = self._load(key)
        if row is None:
            raise ParticipantError(f"the fence row {key} does not exist")
        self.handle.rows[key] = row._replace(
            status=str(status),
            updated_at=now,
            result=result or row.result,
            reason=reason or row.reason,
        )

    def remove(self, key: Key) -> None:
        self.handle.rows[key] = None

    def run(
        self, handler: Callable[[Any], ResultT], subject: str, *, undoable: bool = False
    ) -> ResultT:
        self._subject = subject
        result = handler(self.handle)
        require_finished(result, subject)
        if self.handle.rejected is not None:
            raise self.handle.rejected
        self._require_watching()
        return result

    def undo(self) -> bool:
        self.handle.command_stack = []
        return bool(self.handle.watching)

    def commit(self) -> None:
        pipeline, subject = self.handle, self._subject
        self._require_watching()
        if not pipeline.explicit_transaction:
            pipeline.multi()
        for key, row in pipeline.rows.items():
            name = _name(key)
            if row is None:
                pipeline.delete(f"{self._prefix}:{name}")
                pipeline.zrem(self._prefix, name)
            else:
                pipeline.set(f"{self._prefix}:{name}", _encode(row))
                pipeline.zadd(self._prefix, {name: 0})
        for reply in pipeline.execute(raise_on_error=False):
            if isinstance(reply, Exception):
                # Redis has applied the other commands, including the fence row.
                raise ParticipantError(f"a command of {subject} failed, and only that one: {reply}")

    def _load(self, key: Key) -> FenceRow | None:
        pipeline = self.handle
        if key not in pipeline.rows:
            if pipeline.explicit_transaction:
                raise ParticipantError("the fence row must be read before multi() is called")
            name = f"{self._prefix}:{_name(key)}"
            pipeline.watch(name)  # type: ignore[no-untyped-call]
            found: Any = pipeline.get(name)
            if found is None:
                return None
            pipeline.rows[key] = _decode(found)
        return pipeline.rows[key]

    def _require_watching(self) -> None:
        if not self.handle.watching:
            raise ParticipantError(f"{self._subject} {ENDED_TRANSACTION}")


def _name(key: Key) -> str:
    return _SEPARATOR.join(key)


def _encode(row: FenceRow) -> str:
    return json.dumps({**row._asdict(), "result": b64encode(row.result).decode()})


def _decode(text: Any) -> FenceRow | None:
    if text is None:
        return None
    found = json.loads(text)
    return FenceRow(**{**found, "result": b64decode(found["result"])})


def _is_expired(row: FenceRow, before_us: int) -> bool:
    return max(row.updated_at, row.not_after) <= before_us


def _text(value: Any) -> str:
    """Return a value as text, whether or not the client decodes replies."""
    return value.decode() if isinstance(value, bytes) else str(value)
