"""The faults of gRPC connections, each with its description and its remedy.

gRPC reports all of them as UNAVAILABLE, so only its message distinguishes them. An unknown message
is passed on with the general remedy. This module performs no I/O and does not import gRPC.
"""

import re
from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

# The statuses of calls without a response: a server that stops cancels the calls in flight.
NO_RESPONSE = frozenset({"UNAVAILABLE", "CANCELLED"})


class Fault(Enum):
    """Why a connection does not work."""

    # A connection has ended during a call.
    CONNECTION_LOST = auto()
    UNREACHABLE = auto()
    SILENT = auto()
    NAME_NOT_RESOLVED = auto()
    TLS_REQUIRED = auto()
    TLS_NOT_SERVED = auto()
    UNKNOWN_AUTHORITY = auto()
    WRONG_HOST_NAME = auto()
    CERTIFICATE_EXPIRED = auto()
    CLIENT_CERTIFICATE_MISSING = auto()
    CLIENT_CERTIFICATE_REJECTED = auto()
    OTHER_SERVICE = auto()
    OTHER_INSTALLATION = auto()
    CALL_KEY_REJECTED = auto()
    ENDPOINT_NOT_PERMITTED = auto()


class Security(Enum):
    """What the client of a connection uses."""

    PLAINTEXT = auto()
    TLS = auto()
    CLIENT_CERTIFICATE = auto()


# Other faults are described by the message of gRPC or of the server.
_DESCRIPTIONS = {
    Fault.SILENT: "it does not respond",
    Fault.NAME_NOT_RESOLVED: "its host name cannot be resolved",
    Fault.TLS_REQUIRED: "it closes connections without TLS",
    Fault.TLS_NOT_SERVED: "it does not serve TLS",
    Fault.UNKNOWN_AUTHORITY: "its certificate is signed by an unknown authority",
    Fault.WRONG_HOST_NAME: "its certificate is not valid for this host name",
    Fault.CERTIFICATE_EXPIRED: "its certificate has expired or is not valid yet",
    Fault.CLIENT_CERTIFICATE_MISSING: "it closes connections without a client certificate",
    Fault.CLIENT_CERTIFICATE_REJECTED: "it closes connections with this client certificate",
    Fault.ENDPOINT_NOT_PERMITTED: "its endpoint is not permitted",
}


class Peer(NamedTuple):
    """A kind of server.

    Args:
        name: for messages.
        remedies: for each fault. `Fault.UNREACHABLE` has the remedy of the missing faults.
        rejections: the gRPC statuses which show that the address leads to another server.
    """

    name: str
    remedies: Mapping[Fault, str]
    rejections: Mapping[str, Fault] = {"UNIMPLEMENTED": Fault.OTHER_SERVICE}

    def remedy(self, fault: Fault) -> str:
        """Return the remedy for a fault, as a clause without a capital letter and a period."""
        return self.remedies.get(fault) or self.remedies[Fault.UNREACHABLE]


# A proxy whose server is down accepts and closes connections too.
_OR_PROXY = ", or check the proxy in front of it"
COORDINATOR = Peer(
    "the coordinator",
    {
        Fault.UNREACHABLE: "check that it is running and that the address is correct",
        Fault.SILENT: "check whether it is frozen or overloaded, and the network to it",
        Fault.NAME_NOT_RESOLVED: "correct the host name, or its DNS record",
        Fault.TLS_REQUIRED: f"set TRYPACT_CA to the authority of its certificate{_OR_PROXY}",
        Fault.TLS_NOT_SERVED: "unset TRYPACT_CA, or start it with --tls-cert and --tls-key",
        Fault.UNKNOWN_AUTHORITY: "set TRYPACT_CA to the authority that signed its --tls-cert",
        Fault.WRONG_HOST_NAME: (
            "use a host name of its --tls-cert, in the address or in TRYPACT_TLS_SERVER_NAME"
        ),
        Fault.CERTIFICATE_EXPIRED: "renew its --tls-cert, and check the clock of this machine",
        Fault.CLIENT_CERTIFICATE_MISSING: (
            f"set TRYPACT_CLIENT_CERT and TRYPACT_CLIENT_KEY{_OR_PROXY}"
        ),
        Fault.CLIENT_CERTIFICATE_REJECTED: (
            "renew TRYPACT_CLIENT_CERT, which must be unexpired and signed by the authority of "
            f"--tls-client-ca{_OR_PROXY}"
        ),
        Fault.OTHER_SERVICE: "correct the address, which does not lead to a trypact coordinator",
        Fault.OTHER_INSTALLATION: (
            "correct the address or its DNS record, or restart this process if the journal was "
            "replaced on purpose"
        ),
    },
)
_SET_PARTICIPANTS_CA = (
    "set --participants-ca of the coordinator to the authority that signed its certificate"
)
PARTICIPANT = Peer(
    "the participant",
    {
        Fault.UNREACHABLE: (
            "check that it is running, and that it registers an address that the coordinator can "
            "reach (`advertise`)"
        ),
        Fault.SILENT: "check whether it is frozen or overloaded, and the network to it",
        Fault.NAME_NOT_RESOLVED: (
            "register a host name that the coordinator can resolve (`advertise`)"
        ),
        Fault.TLS_REQUIRED: f"register its endpoint with the prefix `tls:`{_OR_PROXY}",
        Fault.TLS_NOT_SERVED: (
            "register its endpoint without the prefix `tls:`, or give it a certificate"
        ),
        Fault.UNKNOWN_AUTHORITY: (
            "check that no other process has its address, and if it has TRYPACT_PARTICIPANT_CERT, "
            f"{_SET_PARTICIPANTS_CA}"
        ),
        Fault.WRONG_HOST_NAME: (
            "register a host name of its certificate (`advertise`), or add this name to it"
        ),
        Fault.CERTIFICATE_EXPIRED: "renew its certificate (TRYPACT_PARTICIPANT_CERT)",
        Fault.CLIENT_CERTIFICATE_MISSING: (
            f"let it accept connections without a client certificate{_OR_PROXY}"
        ),
        Fault.OTHER_SERVICE: "check that the address leads to a participant with all four methods",
        Fault.CALL_KEY_REJECTED: (
            "check that the address does not lead to another participant or installation"
        ),
        Fault.ENDPOINT_NOT_PERMITTED: (
            "register another address (`advertise`), or add this one to --participant-endpoints of "
            "the coordinator; without TLS, it also needs a loopback address or --insecure"
        ),
    },
    {"UNIMPLEMENTED": Fault.OTHER_SERVICE, "UNAUTHENTICATED": Fault.CALL_KEY_REJECTED},
)
HTTP_PARTICIPANT = Peer(
    "the participant",
    {
        Fault.UNREACHABLE: "check that it is running, and that the coordinator can reach its URL",
        Fault.NAME_NOT_RESOLVED: "correct the host name in its URL, or its DNS record",
        Fault.TLS_NOT_SERVED: "give it a certificate, or correct the port in its URL",
        Fault.UNKNOWN_AUTHORITY: _SET_PARTICIPANTS_CA,
        Fault.WRONG_HOST_NAME: "use a host name of its certificate in its URL, or add this name",
        Fault.CERTIFICATE_EXPIRED: "renew its certificate",
        Fault.CALL_KEY_REJECTED: (
            "check its clock, and that its URL does not lead to another participant. A fixed URL "
            "also needs the current signing secret (`trypact participant rotate-secret` replaces a "
            "lost one), and the key of its gateway (`trypact participant add --header`)"
        ),
        Fault.ENDPOINT_NOT_PERMITTED: (
            "register another URL, or add its address to --participant-endpoints of the "
            "coordinator; http:// also needs a loopback address or --insecure"
        ),
    },
)

# How gRPC's messages begin if there was no connection to send the request on.
_NO_CONNECTION = ("failed to connect to all addresses", "errors resolving ", "DNS resolution")
# The first match counts.
_MESSAGES = (
    (r"^(errors resolving|DNS resolution)", Fault.NAME_NOT_RESOLVED),
    (r"WRONG_VERSION_NUMBER", Fault.TLS_NOT_SERVED),
    (r"certificate has expired|certificate is not yet valid", Fault.CERTIFICATE_EXPIRED),
    (r"CERTIFICATE_VERIFY_FAILED", Fault.UNKNOWN_AUTHORITY),
    (r"is not in peer certificate|Hostname Verification", Fault.WRONG_HOST_NAME),
    (r"http1\.x server|Expected SETTINGS frame", Fault.OTHER_SERVICE),
    (r"(?i)timed out|timeout|deadline exceeded|endpoint (shutdown|closing)", Fault.SILENT),
)
_CLOSED = re.compile(r"(?i)socket closed|end of tcp stream|reset by peer|broken pipe|alert")
_FAULT_IF_CLOSED = {
    Security.PLAINTEXT: Fault.TLS_REQUIRED,
    Security.TLS: Fault.CLIENT_CERTIFICATE_MISSING,
    Security.CLIENT_CERTIFICATE: Fault.CLIENT_CERTIFICATE_REJECTED,
}
_PING_TIMEOUT = re.compile(r"(?i)ping timeout|keepalive|connection timed out")
# gRPC's messages for a refused connection. The classic poller's ends with the error number.
_CONNECTING = re.compile(
    r"failed to connect to all addresses; last error: (?:[A-Z_]+: )?(?:ipv[46]:)?(?P<where>\S+): "
    r"(?:Failed to connect to remote host: )?(?:connect: )?(?P<why>[^()]+?)(?: \(\d+\))?$"
)


def is_unsent(message: str) -> bool:
    """Return whether a call that ended with UNAVAILABLE and this message had no connection."""
    return message.startswith(_NO_CONNECTION)


def fault_of(message: str, security: Security, *, has_worked: bool = False) -> Fault:
    """Return the fault of a call without a response.

    Args:
        message: gRPC's.
        security: of the client.
        has_worked: whether the address has responded to this client before.
    """
    if not is_unsent(message):
        return Fault.SILENT if _PING_TIMEOUT.search(message) else Fault.CONNECTION_LOST
    for pattern, fault in _MESSAGES:
        if re.search(pattern, message):
            return fault
    # Of the settings that have worked before, only a client certificate becomes invalid by itself.
    if _CLOSED.search(message) and (not has_worked or security is Security.CLIENT_CERTIFICATE):
        return _FAULT_IF_CLOSED[security]
    return Fault.UNREACHABLE


def describe(fault: Fault, message: str) -> str:
    """Return the cause of a failed call, as a clause."""
    return _DESCRIPTIONS.get(fault) or _CONNECTING.sub(r"\g<where>: \g<why>", message)
