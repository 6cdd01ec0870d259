"""Tokens that authenticate the callers of the coordinator, in memory and in the journal.

Only the SHA-256 hash of a token is stored. A token has 256 random bits, so its hash needs no salt,
and finding it by its hash leaks nothing to a caller that measures time.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Callable, Sequence
from itertools import chain

from msgspec.structs import replace
from trypact._shared.protocol import limits

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import (
    InvalidArgument,
    LimitExceeded,
    UnknownToken,
)
from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.core.scopes import (
    ADMIN,
    NO_RIGHTS,
    PARTICIPANT,
    UNRESTRICTED,
    Rights,
    check_scopes,
    reserved_prefixes,
    rights_of,
)
from trypact_coordinator.core.validation import check_id, check_lifetime
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Clock, Credential, Instance, ObjectStore, Token

log = Logger(__name__)

# `last_used_at` is saved at most once in this time.
LAST_USED_INTERVAL_US = 10 * 60 * 1_000_000
# Coordinators that start together write the same row, so that only one of them creates the token.
_FIRST_ADMIN_ID = "00000000"


class Tokens:
    """All tokens of the journal.

    Args:
        objects: stores the tokens.
        clock: the journal's time.
        on_change: called when this coordinator has changed a token.
    """

    def __init__(
        self, objects: ObjectStore, clock: Clock, on_change: Callable[[], None] = lambda: None
    ) -> None:
        self._on_change = on_change
        self._by_id: dict[str, Token] = {}
        self._objects = objects
        self._clock = clock
        self._by_hash: dict[bytes, Token] = {}
        # Held while rows of the journal are changed.
        self._changing = asyncio.Lock()
        self._saving: set[asyncio.Task[None]] = set()
        # Whether callers need a token: one with the scope `admin` exists, or existed.
        self.are_required = False
        self._reserved_prefixes: tuple[str, ...] | None = None

    async def load(self) -> None:
        """Load the tokens of the journal, and the changes of other coordinators."""
        async with self._changing:
            await self._load()

    async def _load(self) -> Sequence[Token]:
        stored = await self._objects.all(Token)
        for token in stored:
            self._add(token)
        return stored

    def overview(self) -> Sequence[Token]:
        """Return all tokens, including invalid ones, by name and age."""
        return sorted(self._by_hash.values(), key=lambda token: (token.name, token.created_at))

    def reserved_prefixes(self) -> tuple[str, ...]:
        """Return the prefixes of xids that the newest token of each name reserves.

        An invalid token counts too, so that no other caller can take its xids before it is
        replaced.
        """
        if self._reserved_prefixes is None:
            newest = {token.name: token.scopes for token in self.overview()}
            self._reserved_prefixes = reserved_prefixes(chain(*newest.values()))
        return self._reserved_prefixes

    def find(self, secret: str) -> Token | None:
        """Return the token that a caller has sent, even if it was revoked or has expired."""
        return self._by_hash.get(_hash(secret)) if self._by_hash else None

    def authenticate(self, secret: str) -> Token | None:
        """Return the token that a caller has sent, or None if it is not valid."""
        token = self.find(secret)
        if token is None or not self.is_valid(token):
            return None
        now = self._clock.now()
        if now - token.last_used_at > LAST_USED_INTERVAL_US:
            self._save_last_use(token, now)
        return token

    def is_valid(self, token: Token) -> bool:
        """Return whether a token is neither revoked nor expired."""
        current = self._by_hash.get(token.hash, token)
        return not current.revoked_at and not _has_expired(current, self._clock.now())

    def is_unchanged(self, token: Token) -> bool:
        """Return whether a token is valid, and still has the same scopes."""
        return self.is_valid(token) and self._by_hash.get(token.hash, token).scopes == token.scopes

    def rights_of(self, instance: Instance) -> Rights:
        """Return the rights that the credential of an instance has now."""
        if instance.is_anonymous and self.are_required:
            return NO_RIGHTS
        token = self._by_id.get(instance.credential.token_id)
        if token is None:
            # Not a token, or one that another coordinator has just created.
            return UNRESTRICTED
        return rights_of(token.name, token.scopes) if self.is_valid(token) else NO_RIGHTS

    def granted_to(self, instance: Instance) -> Rights:
        """Return the rights of an instance's credential, even if that is revoked or has expired."""
        token = self._by_id.get(instance.credential.token_id)
        return rights_of(token.name, token.scopes) if token else UNRESTRICTED

    def successors(self, instance: Instance) -> list[Token]:
        """Return the tokens with which an instance is expected to register again.

        These are the later tokens with the name of its token. For an anonymous instance, they are
        the tokens of its participant. An expired token stands for its replacement, because an
        expiry is usually an oversight, which must not cost a subscriber its messages.
        """
        if instance.is_anonymous:
            valid = filter(self.is_valid, self._by_id.values())
            return [
                each for each in valid if f"{PARTICIPANT}:{instance.participant}" in each.scopes
            ]
        old = self._by_id.get(instance.credential.token_id)
        if old is None:
            return []
        later = [
            t for t in self._by_id.values() if t.name == old.name and t.created_at > old.created_at
        ]
        return [token for token in later or [old] if not token.revoked_at]

    def owns(self, credential: Credential, instance: Instance) -> bool:
        """Return whether a caller may replace or deregister an instance."""
        return (
            credential == instance.credential
            or instance.is_anonymous
            or any(token.id == credential.token_id for token in self.successors(instance))
        )

    async def create(
        self,
        name: str,
        scopes: Sequence[str],
        created_by: str,
        lifetime_ms: int = 0,
        secret: str = "",
        audit: AuditEntry | None = None,
    ) -> tuple[Token, str]:
        """Create a token durably; return it and its secret.

        Args:
            name: of the service or person that uses it.
            scopes: what it allows.
            created_by: the name of the caller's token.
            lifetime_ms: 0 for a token that does not expire.
            secret: generated if empty.
            audit: written with the token.

        Raises InvalidArgument or LimitExceeded.
        """
        check_id("name", name, limits.ACTOR_BYTES_MAX)
        check_scopes(scopes)
        check_lifetime("lifetime_ms", lifetime_ms)
        async with self._changing:
            await self._load()
            if self._valid(name):
                raise InvalidArgument(
                    "name",
                    f"{name!r} already has a token; choose another name, or run `trypact token "
                    "rotate`",
                )
            expires_at = self._end_of(lifetime_ms)
            return await self._create(name, tuple(scopes), created_by, expires_at, secret, audit)

    async def create_first_admin(self, secret: str, audit: AuditEntry) -> None:
        """Create the token `admin`, unless tokens are required. Raises InvalidArgument."""
        async with self._changing:
            await self._load()
            if self.are_required:
                return
            if self._valid(ADMIN):
                raise InvalidArgument(
                    "name",
                    f"{ADMIN!r} already has a token without this scope; run `trypact token revoke "
                    f"{ADMIN}` first",
                )
            self._check_secret(secret)
            now = self._clock.now()
            token = Token(_FIRST_ADMIN_ID, ADMIN, (ADMIN,), _hash(secret), now, audit.actor)
            if await self._objects.compare_and_set(None, token, audit):
                log.info("token created", id=token.id, name=ADMIN, by=audit.actor)
            await self._load()
            self._on_change()

    async def update(
        self, name: str, add: Sequence[str], remove: Sequence[str], audit: AuditEntry | None = None
    ) -> Token:
        """Change the scopes of all valid tokens with a name; return the newest one.

        Raises UnknownToken, InvalidArgument or LimitExceeded.
        """
        async with self._changing:
            await self._load()
            scopes = _updated_scopes(self._require(name)[-1].scopes, add, remove)
            await self._change(name, lambda token: replace(token, scopes=scopes), audit)
            return self._require(name)[-1]

    async def rotate(
        self,
        name: str,
        overlap_ms: int,
        created_by: str,
        secret: str = "",
        audit: AuditEntry | None = None,
        lifetime_ms: int = 0,
    ) -> tuple[Token, str]:
        """Create a token with the name and scopes of a valid one, which expires after the overlap.

        Without a lifetime, the new token expires when the old token would have. Raises
        UnknownToken, InvalidArgument or LimitExceeded.
        """
        check_lifetime("lifetime_ms", lifetime_ms)
        check_lifetime("overlap_ms", overlap_ms)
        async with self._changing:
            await self._load()
            old = self._require(name)[-1]
            expires_at = self._end_of(lifetime_ms) or old.expires_at
            new, secret = await self._create(
                name, old.scopes, created_by, expires_at, secret, audit
            )
            ends_at = self._clock.now() + overlap_ms * MILLISECOND

            def change(token: Token) -> Token:
                if token.id != new.id:
                    return replace(token, expires_at=min(token.expires_at or ends_at, ends_at))
                # Another coordinator may have changed the old token before it saw the new one.
                current = self._by_id[old.id]
                if current.revoked_at or current.scopes != old.scopes:
                    return replace(token, scopes=current.scopes, revoked_at=current.revoked_at)
                return token

            await self._change(name, change)
            self._require(name)
            return self._by_id[new.id], secret

    async def revoke(self, name: str, audit: AuditEntry | None = None) -> None:
        """Revoke all tokens with a name. Raises UnknownToken."""
        async with self._changing:
            await self._load()
            self._require(name)
            now = self._clock.now()
            await self._change(name, lambda token: replace(token, revoked_at=now), audit)

    async def close(self) -> None:
        """Wait until the times of the last uses are saved."""
        await asyncio.gather(*self._saving, return_exceptions=True)

    async def _create(
        self,
        name: str,
        scopes: tuple[str, ...],
        created_by: str,
        expires_at: int,
        secret: str,
        audit: AuditEntry | None,
    ) -> tuple[Token, str]:
        if sum(map(self.is_valid, self._by_hash.values())) >= limits.TOKENS_MAX:
            raise LimitExceeded(
                "tokens",
                f"are limited to {limits.TOKENS_MAX}; revoke unused ones with `trypact token "
                "revoke`",
            )
        id_ = secrets.token_hex(4)
        if secret:
            self._check_secret(secret)
        else:
            secret = f"trypact_{id_}_{secrets.token_hex(32)}"
        token = Token(
            id=id_,
            name=name,
            scopes=scopes,
            hash=_hash(secret),
            created_at=self._clock.now(),
            created_by=created_by,
            expires_at=expires_at,
        )
        await self._objects.save(token, audit)
        self._add(token)
        self._on_change()
        log.info("token created", id=id_, name=name, scopes=scopes, by=created_by)
        return token, secret

    def _check_secret(self, secret: str) -> None:
        check_id("secret", secret, limits.TOKEN_BYTES_MAX)
        if len(secret) < limits.TOKEN_BYTES_MIN or _hash(secret) in self._by_hash:
            raise InvalidArgument(
                "secret",
                f"must have at least {limits.TOKEN_BYTES_MIN} random characters, and must not have "
                "been used before",
            )

    def _end_of(self, lifetime_ms: int) -> int:
        return self._clock.now() + lifetime_ms * MILLISECOND if lifetime_ms else 0

    def _valid(self, name: str) -> list[Token]:
        return [token for token in self.overview() if token.name == name and self.is_valid(token)]

    def _require(self, name: str) -> list[Token]:
        valid = self._valid(name)
        if not valid:
            raise UnknownToken(f"{name!r} has no valid token")
        return valid

    async def _change(
        self, name: str, change: Callable[[Token], Token], audit: AuditEntry | None = None
    ) -> None:
        """Apply an idempotent change to all valid tokens with a name.

        Another coordinator may change them meanwhile, and its revocation must not be undone.
        """
        while True:
            stored = await self._load()
            valid = (token for token in stored if token.name == name and self.is_valid(token))
            old = next((token for token in valid if change(token) != token), None)
            if old is None:
                break
            await self._objects.compare_and_set(old, change(old), audit)
            audit = None
        self._on_change()

    def _add(self, token: Token) -> None:
        self._by_hash[token.hash] = self._by_id[token.id] = token
        self._reserved_prefixes = None
        self.are_required = self.are_required or ADMIN in token.scopes

    def _save_last_use(self, token: Token, now: int) -> None:
        """Save the time of a use in the background. A failure is ignored until the next use."""
        self._by_hash[token.hash] = replace(token, last_used_at=now)

        async def save() -> None:
            async with self._changing:
                for stored in await self._objects.all(Token):
                    if stored.id == token.id:
                        # Another coordinator may revoke it meanwhile, which must not be undone.
                        used = replace(stored, last_used_at=now)
                        await self._objects.compare_and_set(stored, used)

        task = asyncio.get_running_loop().create_task(save())
        self._saving.add(task)
        task.add_done_callback(self._saving.discard)
        # Marks the exception as retrieved.
        task.add_done_callback(lambda task: task.cancelled() or task.exception())


def _updated_scopes(
    scopes: tuple[str, ...], add: Sequence[str], remove: Sequence[str]
) -> tuple[str, ...]:
    for scope in remove:
        if scope not in scopes:
            raise InvalidArgument(
                "remove_scopes",
                f"must name scopes of this token ({', '.join(scopes)}), got {scope!r}",
            )
        if scope == ADMIN:
            # After a restart without an admin token, callers would need no token.
            raise InvalidArgument(
                "remove_scopes", "must not contain admin; run `trypact token revoke` instead"
            )
    updated = tuple(dict.fromkeys([*(scope for scope in scopes if scope not in remove), *add]))
    check_scopes(updated)
    return updated


def _has_expired(token: Token, now: int) -> bool:
    return bool(token.expires_at) and now >= token.expires_at


def _hash(secret: str) -> bytes:
    return hashlib.sha256(secret.encode()).digest()
