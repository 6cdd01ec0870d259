"""Checks of the arguments of public functions. Errors name the argument and its unit."""

from trypact._shared.protocol.limits import PAYLOAD_BYTES_MAX
from trypact._shared.security.urls import has_secret, hide_secrets, url_problem
from trypact.errors import InvalidRequest, LimitExceeded, PayloadError
from trypact.payload import encode

_PORT_MAX = 65535
# Of gRPC targets, https://grpc.github.io/grpc/core/md_doc_naming.html, and of in-process tests.
_SCHEMES = ("unix:", "unix-abstract:", "dns:", "ipv4:", "ipv6:", "xds:", "inproc:")


def require_text(name: str, value: object) -> None:
    """Require a string that UTF-8 can encode. Raises InvalidRequest."""
    if not isinstance(value, str):
        raise InvalidRequest(f"{name} must be a string, got {value!r}")
    try:
        value.encode()
    except UnicodeEncodeError as error:
        raise InvalidRequest(f"{name} must be encodable as UTF-8, got {value!r}: {error}") from None


def require_number(name: str, value: object, least: float, most: float, unit: str = "") -> None:
    """Require a number within bounds. Raises InvalidRequest."""
    # bool is a subclass of int.
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if not is_number or not least <= value <= most:  # type: ignore[operator]
        of_unit = f" {unit}" if unit else ""
        raise InvalidRequest(
            f"{name} must be between {least:g} and {most:.9g}{of_unit}, got {value!r}"
        )


def require_target(address: object, name: str, port_min: int = 1) -> None:
    """Require an address, HOST:PORT or a gRPC target with a scheme.

    Args:
        address: the value to check.
        name: the argument's name, for the error.
        port_min: 0 for a server that can listen on any free port.

    Raises InvalidRequest.
    """
    require_no_secret(address, name)
    fits = isinstance(address, str) and (
        address.startswith(_SCHEMES) or _is_host_and_port(address, port_min)
    )
    if fits:
        return
    raise InvalidRequest(
        f"{name} must be HOST:PORT (such as '127.0.0.1:7000') with a port from {port_min} to "
        f"{_PORT_MAX}, or a gRPC target (such as 'unix:/run/trypact.sock'), got {address!r}"
    )


def require_no_secret(address: object, name: str) -> None:
    """Require gRPC addresses without a password. Raises InvalidRequest."""
    if has_secret(str(address)):
        raise InvalidRequest(
            f"{name} must be HOST:PORT without a user or a password, got "
            f"{hide_secrets(str(address))!r}; put the coordinator's token in TRYPACT_TOKEN"
        )


def require_url(name: str, url: str) -> None:
    """Require a URL whose password no driver will quote. Raises InvalidRequest."""
    if problem := url_problem(url):
        raise InvalidRequest(f"{name} {problem}")


def _is_host_and_port(address: str, port_min: int) -> bool:
    host, _, port = address.rpartition(":")
    bare = host.removeprefix("[").removesuffix("]")
    if not bare or set(bare) & set("/ @") or (bare != host) != (":" in bare):
        return False
    return port.isascii() and port.isdecimal() and port_min <= int(port) <= _PORT_MAX


def encode_payload(payload: object, subject: str) -> bytes:
    """Encode the payload of an action or a topic. Raises PayloadError and LimitExceeded."""
    try:
        data = encode(payload)
    except PayloadError as error:
        field = f"payload.{error.field}" if error.field else "payload"
        why = f"{error.why} (for {subject})"
        raise PayloadError(field, why, is_sentence=error.is_sentence) from None
    if len(data) > PAYLOAD_BYTES_MAX:
        raise LimitExceeded(
            f"the payload of {subject} must be at most {PAYLOAD_BYTES_MAX} bytes, got {len(data)}"
        )
    return data
