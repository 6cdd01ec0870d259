"""The addresses on which a participant's server may listen, and the address that it registers."""

import re

from trypact._diagnostics.arguments import require_target
from trypact._shared.security.loopback import is_loopback_host
from trypact._shared.text_files import read_variable
from trypact.errors import InvalidRequest

_RANGE = re.compile(r"(.+):([0-9]{1,5})-([0-9]{1,5})")
# A number alone is a port whose host is missing.
_HOST = re.compile(r"(?![0-9]+$)[\w.-]+|\[[0-9a-fA-F:.]+\]")


class Addresses:
    """The arguments `listen` and `advertise` of `Participant.serve`. Raises InvalidRequest."""

    def __init__(self, listen: str, advertise: str | None) -> None:
        self.listen = listen
        self.advertise = advertise
        # The server listens on the first that is free.
        self.candidates = _candidates(listen)
        self._adds_port = (
            isinstance(advertise, str) and bool(_HOST.fullmatch(advertise)) and _has_port(listen)
        )
        if advertise is None or self._adds_port:
            return
        require_target(advertise, "advertise")
        if len(self.candidates) > 1:
            raise InvalidRequest(
                "advertise must be a host without a port, because each process listens on a "
                f"different port of {listen}, got {advertise!r}"
            )

    @property
    def is_exposed(self) -> bool:
        """Whether other machines can reach the server."""
        try:
            host = self.listen.rpartition(":")[0].strip("[]")
            return _has_port(self.listen) and not is_loopback_host(host)
        except OSError, UnicodeError:
            # The server cannot listen on this host either, and reports why.
            return False

    def endpoint(self, bound: str) -> str:
        """Return the address to register for a server that listens on `bound`."""
        if self._adds_port:
            return f"{self.advertise}:{bound.rpartition(':')[2]}"
        return self.advertise or bound

    def with_other_port(self) -> Addresses:
        """Return the addresses of a second server: in the same range, or else at any free port."""
        if not _has_port(self.listen):
            return Addresses(f"{self.listen}.tls", None)
        listen = self.listen if len(self.candidates) > 1 else f"{self.listen.rpartition(':')[0]}:0"
        if self.advertise is None or self._adds_port:
            return Addresses(listen, self.advertise)
        return Addresses(listen, self.advertise.removeprefix("dns:///").rpartition(":")[0])


def _has_port(listen: str) -> bool:
    return not listen.startswith(("unix:", "unix-abstract:"))


def _candidates(listen: str) -> list[str]:
    found = _RANGE.fullmatch(listen) if isinstance(listen, str) and _has_port(listen) else None
    if found is None:
        require_target(listen, "listen", port_min=0)
        return [listen]
    host, first, last = found.groups()
    for port in (first, last):
        require_target(f"{host}:{port}", "listen")
    if int(first) > int(last):
        raise InvalidRequest(f"listen must have the lower port of its range first, got {listen!r}")
    return [f"{host}:{port}" for port in range(int(first), int(last) + 1)]


def with_defaults(
    coordinator: str | None, listen: str | None, advertise: str | None
) -> tuple[str, str, str | None]:
    """Return the three addresses, with the environment's or the default for each missing one."""
    return (
        coordinator or read_variable("TRYPACT_SERVER") or "127.0.0.1:7000",
        listen or read_variable("TRYPACT_PARTICIPANT_LISTEN") or "127.0.0.1:0",
        advertise or read_variable("TRYPACT_PARTICIPANT_ADVERTISE") or None,
    )
