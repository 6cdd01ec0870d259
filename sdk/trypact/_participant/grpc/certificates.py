"""The certificate of a participant's server: that of its files, or an ephemeral one."""

import datetime
import logging
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

import grpc

from trypact._shared.protocol.certificate import ServerCertificate
from trypact._shared.protocol.metadata import PINNED_NAME
from trypact._shared.text_files import read_variable
from trypact.errors import InvalidRequest, ParticipantError

logger = logging.getLogger("trypact.participant")

# The PEM files of the participant's certificate and its key.
_VARIABLES = ("TRYPACT_PARTICIPANT_CERT", "TRYPACT_PARTICIPANT_KEY")


class EphemeralCertificate:
    """A self-signed certificate whose key exists only in this process.

    Coordinators trust it because it arrives with the registration, and only as long as that lasts.
    It is therefore valid at any time, so that no clock can interrupt the calls.

    Raises ParticipantError if `cryptography` is not installed.
    """

    def __init__(self, participant: str) -> None:
        try:
            from cryptography import x509  # noqa: PLC0415
            from cryptography.hazmat.primitives import hashes, serialization  # noqa: PLC0415
            from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415
        except ImportError as error:
            raise ParticipantError(
                f"{participant} needs the package `cryptography` to create its certificate, "
                "because TRYPACT_CA is set; install trypact with the extra `tls`, or set "
                f"{' and '.join(_VARIABLES)}"
            ) from error
        key = ec.generate_private_key(ec.SECP256R1())
        serial_number = x509.random_serial_number()
        # Unique, because TLS finds a certificate among those of a shared address by its subject.
        subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, f"{serial_number:x}")])
        certificate = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(subject)
            .public_key(key.public_key())
            .serial_number(serial_number)
            .not_valid_before(datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC))
            .not_valid_after(datetime.datetime(9999, 12, 31, tzinfo=datetime.UTC))
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.SubjectAlternativeName([x509.DNSName(PINNED_NAME)]), critical=False)
            .sign(key, hashes.SHA256())
        )
        self.pem = certificate.public_bytes(serialization.Encoding.PEM).decode()
        self._key = key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )

    def credentials(self) -> grpc.ServerCredentials:
        """Return the credentials for a port of a gRPC server."""
        return grpc.ssl_server_credentials([(self._key, self.pem.encode())])


def certificate_of_environment(participant: str) -> ServerCertificate | None:
    """Return the certificate that the environment names. Raises InvalidRequest."""
    certificate, key = (read_variable(name) for name in _VARIABLES)
    if not certificate and not key:
        return None
    try:
        return ServerCertificate(Path(certificate), Path(key), logger.warning)
    except (OSError, ValueError) as error:
        names = " and ".join(_VARIABLES)
        raise InvalidRequest(
            f"{participant} cannot use {names}: {error}; use a matching certificate and key in PEM "
            "format"
        ) from error


def server_name_of(endpoint: str, hosts: Sequence[str]) -> str:
    """Return `RegisterRequest.server_name` for a certificate that is valid for `hosts`."""
    address = _ip_address(endpoint.removeprefix("dns:///").rpartition(":")[0].strip("[]"))
    if address is None or address in map(_ip_address, hosts):
        return ""
    names = [host for host in hosts if _ip_address(host) is None]
    # The longest name is the least likely to be in another service's certificate too.
    name = max(
        names, key=lambda each: (each != "localhost", "*" not in each, len(each)), default=""
    )
    return name.replace("*", "instance")


def _ip_address(host: str) -> IPv4Address | IPv6Address | None:
    try:
        return ip_address(host)
    except ValueError:
        return None
