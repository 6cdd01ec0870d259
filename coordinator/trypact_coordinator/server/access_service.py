"""AccessService: manages tokens and call keys, and reads the audit log."""

# ruff: noqa: N802 - gRPC names the methods

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from msgspec.structs import asdict, replace
from trypact._shared.protocol.limits import ACTOR_BYTES_MAX, XID_BYTES_MAX
from trypact.v1 import access_pb2, access_pb2_grpc

from trypact_coordinator.audit import AuditEntry, AuditQuery, AuditRow, parse_hashes
from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.validation import check_size
from trypact_coordinator.message_fields import micros
from trypact_coordinator.ports import Token
from trypact_coordinator.runtime.coordinator import Coordinator
from trypact_coordinator.server import wire
from trypact_coordinator.server.access import AccessControl, current_caller, has_token
from trypact_coordinator.server.audit_entry import audit_entry

_PROBLEMS_MAX = 100
# The latest instant.
_END = (1 << 63) - 1


class AccessService(access_pb2_grpc.AccessServiceServicer):
    """Converts requests, calls the token store and converts its results."""

    def __init__(self, coordinator: Coordinator, access: AccessControl) -> None:
        self._access = access
        self._coordinator = coordinator
        self._clock = coordinator.clock
        self._registry = coordinator.registry
        self._tokens = coordinator.tokens
        self._audit = coordinator.audit

    async def CreateToken(
        self, request: access_pb2.CreateTokenRequest, context: object
    ) -> access_pb2.CreateTokenResponse:
        """Create a token."""
        scopes = ", ".join(request.scopes)
        async with self._audited(context, "create token", request.name, scopes) as entry:
            token, secret = await self._tokens.create(
                request.name,
                request.scopes,
                entry.actor,
                request.lifetime_ms,
                request.secret,
                entry,
            )
        return access_pb2.CreateTokenResponse(
            token=_token(token), secret=secret, required=not self._access.is_open
        )

    async def ListTokens(
        self, request: access_pb2.ListTokensRequest, context: object
    ) -> access_pb2.ListTokensResponse:
        """List all tokens, without their secrets."""
        return access_pb2.ListTokensResponse(
            tokens=map(_token, self._tokens.overview()),
            required=not self._access.is_open,
            now=wire.timestamp(self._clock.now()),
        )

    async def UpdateToken(
        self, request: access_pb2.UpdateTokenRequest, context: object
    ) -> access_pb2.UpdateTokenResponse:
        """Change the scopes of a token."""
        add, remove = request.add_scopes, request.remove_scopes
        changes = ", ".join([*(f"added {s}" for s in add), *(f"removed {s}" for s in remove)])
        async with self._audited(context, "update token", request.name, changes) as entry:
            token = await self._tokens.update(request.name, add, remove, entry)
        return access_pb2.UpdateTokenResponse(token=_token(token))

    async def RotateToken(
        self, request: access_pb2.RotateTokenRequest, context: object
    ) -> access_pb2.RotateTokenResponse:
        """Replace a token; the old one stays valid for a while."""
        async with self._audited(context, "rotate token", request.name) as entry:
            token, secret = await self._tokens.rotate(
                request.name,
                request.overlap_ms,
                entry.actor,
                request.secret,
                entry,
                request.lifetime_ms,
            )
        ending = [
            row.participant
            for view in self._registry.overview()
            for row in view.instances
            if row.is_fixed_url and row.credential.token_id and row.credential.name == token.name
        ]
        return access_pb2.RotateTokenResponse(
            token=_token(token), secret=secret, ending_participants=ending
        )

    async def RevokeToken(
        self, request: access_pb2.RevokeTokenRequest, context: object
    ) -> access_pb2.RevokeTokenResponse:
        """Revoke all tokens with a name."""
        async with self._audited(context, "revoke token", request.name) as entry:
            await self._tokens.revoke(request.name, entry)
        return access_pb2.RevokeTokenResponse()

    async def RotateCallKey(
        self, request: access_pb2.RotateCallKeyRequest, context: object
    ) -> access_pb2.RotateCallKeyResponse:
        """Replace the call key of a participant."""
        async with self._audited(context, "rotate call key", request.participant) as entry:
            await self._registry.rotate_call_key(request.participant, entry)
        return access_pb2.RotateCallKeyResponse()

    async def SignIn(
        self, request: access_pb2.SignInRequest, context: object
    ) -> access_pb2.SignInResponse:
        """Record a sign-in. Without a token, the call only shows whether one is required."""
        if has_token(context) and not request.is_refresh:
            await self._audit.write_or_count(audit_entry(self._coordinator, context, "sign in"))
        token = current_caller().token
        if token is None:
            return access_pb2.SignInResponse()
        return access_pb2.SignInResponse(name=token.name, scopes=token.scopes)

    async def ListAudit(
        self, request: access_pb2.ListAuditRequest, context: object
    ) -> access_pb2.ListAuditResponse:
        """List the rows of the audit log, newest first."""
        query = AuditQuery(
            request.actor,
            request.command,
            request.target,
            micros(request, "since"),
            micros(request, "until") or _END,
        )
        if request.is_partial:
            check_size("actor", request.actor, ACTOR_BYTES_MAX)
            check_size("target", request.target, XID_BYTES_MAX)
            query = replace(
                query, actor="", target="", actor_part=request.actor, target_part=request.target
            )
        limit = wire.page_size_of(request.page_size)
        # One row more than the page shows whether there is a next page.
        rows = await self._audit.find(query, _decode_cursor(request.page_token), limit + 1)
        token = _encode_cursor(rows[limit - 1]) if len(rows) > limit else ""
        is_counted = token and request.count_remaining
        return access_pb2.ListAuditResponse(
            rows=map(_audit_row, rows[:limit]),
            next_page_token=token,
            remaining=await self._audit.count(query, _decode_cursor(token)) if is_counted else 0,
            now=wire.timestamp(self._clock.now()),
        )

    async def VerifyAudit(
        self, request: access_pb2.VerifyAuditRequest, context: object
    ) -> access_pb2.VerifyAuditResponse:
        """Check the hashes of the audit log."""
        heads = [each for head in request.heads for each in parse_hashes(head)[:1]]
        if len(heads) != len(request.heads):
            raise InvalidArgument(
                "heads",
                "has an invalid hash; copy the whole `hash` of an `audit` line in a coordinator's "
                "log",
            )
        verifier = await self._audit.verify(heads)
        problems = verifier.problems
        return access_pb2.VerifyAuditResponse(
            rows=verifier.rows,
            last=_audit_row(verifier.last) if verifier.last else None,
            problems=[access_pb2.AuditProblem(**asdict(each)) for each in problems[:_PROBLEMS_MAX]],
            problems_total=len(problems),
            pruned_heads=sorted(verifier.pruned_heads),
        )

    @asynccontextmanager
    async def _audited(
        self, context: object, command: str, target: str, detail: str = ""
    ) -> AsyncIterator[AuditEntry]:
        """Yield the entry for a change. It is written here only if the change is refused."""
        entry = audit_entry(self._coordinator, context, command, target, detail=detail)
        async with self._audit.command(entry):
            yield entry


def _token(token: Token) -> access_pb2.Token:
    return access_pb2.Token(
        id=token.id,
        name=token.name,
        scopes=token.scopes,
        created_at=wire.timestamp(token.created_at),
        created_by=token.created_by,
        expires_at=wire.timestamp(token.expires_at),
        revoked_at=wire.timestamp(token.revoked_at),
        last_used_at=wire.timestamp(token.last_used_at),
    )


def _audit_row(row: AuditRow) -> access_pb2.AuditRow:
    fields = asdict(row.entry)
    return access_pb2.AuditRow(
        chain=row.chain,
        number=row.number,
        at=wire.timestamp(fields.pop("at")),
        previous_hashes=row.previous_hashes,
        hash=row.hash,
        **fields,
    )


def _encode_cursor(row: AuditRow) -> str:
    return f"{row.entry.at}.{row.chain}.{row.number}"


def _decode_cursor(token: str) -> tuple[int, int, int]:
    """Return (at, chain, number) of the last row of the previous page."""
    if not token:
        return _END, 0, 0
    parts = token[:64].split(".")
    if len(parts) != 3 or not all(part.isdecimal() and int(part) <= _END for part in parts):
        raise InvalidArgument("page_token", "must be the next_page_token of a response")
    at, chain, number = map(int, parts)
    return at, chain, number
