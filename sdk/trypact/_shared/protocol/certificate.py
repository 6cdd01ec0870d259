"""The TLS files of servers and clients. They are read again when they change.

Clients of the coordinator name theirs in the environment:

* `TRYPACT_CA`: the PEM file of the authority that signed the coordinator's certificate, or `system`
  for the authorities that gRPC knows. Without it, connections are not encrypted.
* `TRYPACT_CLIENT_CERT`, `TRYPACT_CLIENT_KEY`: PEM files of this client's certificate, if the
  coordinator requires one.
* `TRYPACT_TLS_SERVER_NAME`: the name for which the coordinator's certificate must be valid, instead
  of the host of its address.
"""

import contextlib
import ssl
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import Any

import grpc

from trypact._shared.text_files import pem_file, pem_path, read_pem, read_variable

# X509_V_FLAG_NO_CHECK_TIME of OpenSSL, for which `ssl` has no name.
_NO_CHECK_TIME = 0x200000


class ServerCertificate:
    """A certificate with its key, in PEM files.

    Args:
        certificate: the file of the certificate, followed by those of its issuers.
        key: the file of the private key.
        log: writes a message about changed files to the log.
        client_authority: the file of the authorities whose certificates clients must have; None if
            clients need no certificate.

    Raises OSError or ValueError if the files cannot be read or do not belong together.
    """

    def __init__(
        self,
        certificate: Path,
        key: Path,
        log: Callable[[str], object],
        client_authority: Path | None = None,
    ) -> None:
        self._certificate = certificate
        self._key = key
        self._log = log
        self._last_error = ""
        self._client_authority = client_authority
        # In seconds since the epoch; 0 if clients reject the certificate.
        self.expires_at = 0.0
        # The host names and IP addresses for which the certificate is valid.
        self.hosts: tuple[str, ...] = ()
        self._version = self._http_version = self._read_version()
        self._loaded = self._load()

    @property
    def verifies_clients(self) -> bool:
        """Whether gRPC clients need a certificate."""
        return self._client_authority is not None

    def credentials(self) -> grpc.ServerCredentials:
        """Return the credentials for a port of a gRPC server."""
        # gRPC accepts None for "unchanged", unlike its type.
        reload: Any = self._reload
        return grpc.dynamic_ssl_server_credentials(self._loaded, reload, self.verifies_clients)

    def http_context(self) -> ssl.SSLContext:
        """Return the TLS context of an HTTP server, whose clients need no certificate.

        Raises ssl.SSLError, a subclass of OSError, unless the key fits the certificate.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        load_identity(context, self._certificate, self._key)
        return context

    def refresh(self, context: ssl.SSLContext) -> None:
        """Use changed files for the next connections of the HTTP server."""
        try:
            version = self._read_version()
            if version != self._http_version:
                # A key that does not fit would make the context unusable.
                self.http_context()
                load_identity(context, self._certificate, self._key)
                self._http_version = version
        except OSError as error:
            self._log_error(error)

    def _log_error(self, error: Exception) -> None:
        """Log that the files are invalid, once and not for each connection."""
        if str(error) != self._last_error:
            self._last_error = str(error)
            self._log(f"the new certificate cannot be used: {error}")

    def _load(self) -> grpc.ServerCertificateConfiguration:
        context = self.http_context()
        fields = _decode(self._certificate, context)
        self.expires_at = float(ssl.cert_time_to_seconds(fields["notAfter"])) if fields else 0.0
        # A new certificate may not be valid yet on this machine's clock.
        self.hosts = _hosts_of(fields or _decode(self._certificate, context, _NO_CHECK_TIME))
        authority = self._client_authority
        if authority:
            _trust(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), authority)
        return grpc.ssl_server_certificate_configuration(
            [(read_pem(self._key), read_pem(self._certificate))],
            read_pem(authority) if authority else None,
        )

    def _reload(self) -> grpc.ServerCertificateConfiguration | None:
        """Return the certificate if its files have changed.

        gRPC calls this for each new connection, on a thread of its own. While the files are
        invalid, for example half written, the previous certificate stays in use.
        """
        try:
            version = self._read_version()
            if version == self._version:
                return None
            self._loaded = self._load()
        except (OSError, ValueError) as error:
            self._log_error(error)
            return None
        self._version, self._last_error = version, ""
        self._log(f"the certificate {self._certificate} was replaced")
        return self._loaded

    def _read_version(self) -> tuple[tuple[int, int], ...]:
        files = (self._certificate, self._key, self._client_authority)
        status = [pem_path(file).stat() for file in files if file is not None]
        return tuple((each.st_mtime_ns, each.st_ino) for each in status)


class ClientTls:
    """The PEM files with which a client verifies servers and identifies itself.

    Args:
        authority: the file of the trusted authorities; "" for those that gRPC knows.
        certificate: the file of the client's certificate; "" if it has none.
        key: the file of its private key.
    """

    def __init__(self, authority: str, certificate: str = "", key: str = "") -> None:
        self._files = (authority, key, certificate)
        self.has_certificate = bool(certificate)
        # The last valid contents, in the order of the files.
        self._contents: list[bytes | None] = []
        self._http_context: ssl.SSLContext | None = None
        self._last_error = ""

    def credentials(self, log: Callable[[str], object]) -> grpc.ChannelCredentials:
        """Return the credentials for a new channel.

        While the files are invalid, for example half written, the previous ones stay in use.
        Raises OSError if they have never been valid.
        """
        self._refresh(log)
        return grpc.ssl_channel_credentials(*self._contents)

    def http_context(self, log: Callable[[str], object]) -> ssl.SSLContext:
        """Return the context for new HTTPS connections, which have no client certificate.

        Without a file of authorities, it trusts those of the system. See `credentials` for errors.
        """
        self._refresh(log)
        if self._http_context is None:
            authority = self._contents[0]
            text = authority.decode() if authority else None
            self._http_context = without_strict_checks(ssl.create_default_context(cadata=text))
        return self._http_context

    def _refresh(self, log: Callable[[str], object]) -> None:
        try:
            contents = self._read()
            if contents != self._contents:
                self._verify()
                if contents != self._read():
                    raise OSError("the files are being written")
                self._http_context = None
            self._contents, self._last_error = contents, ""
        except OSError as error:
            if not self._contents:
                raise
            if str(error) != self._last_error:
                self._last_error = str(error)
                log(f"the new TLS files cannot be used: {error}")

    def _read(self) -> list[bytes | None]:
        return [read_pem(file) if file else None for file in self._files]

    def _verify(self) -> None:
        """Raise OSError for invalid files, with which gRPC would fail without naming them."""
        authority, key, certificate = self._files
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        try:
            if authority:
                _trust(context, authority)
        except ssl.SSLError as error:
            raise OSError(f"{authority!r} contains no valid certificates") from error
        try:
            if bool(certificate) != bool(key):
                raise ssl.SSLError
            if certificate:
                load_identity(context, certificate, key, password="")
        except ssl.SSLError as error:
            raise OSError(f"{key!r} is not the key of a certificate in {certificate!r}") from error


def without_strict_checks(context: ssl.SSLContext) -> ssl.SSLContext:
    """Make a client's context accept ordinary private authorities, and return it.

    Python's default context demands extensions such as keyUsage, which the certificates of
    `openssl req -x509` and of MySQL lack. gRPC, libpq, Go, Java and Node demand none of them. The
    chain, the validity period and the host name are still verified.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def load_identity(
    context: ssl.SSLContext, certificate: Path | str, key: Path | str, password: str | None = None
) -> None:
    """Load a certificate and its key. Raises OSError."""
    with pem_file(certificate) as certificate_file, pem_file(key) as key_file:
        context.load_cert_chain(certificate_file, key_file, password)


def _trust(context: ssl.SSLContext, authorities: Path | str) -> None:
    with pem_file(authorities) as file:
        context.load_verify_locations(file)


def has_authority() -> bool:
    """Return whether channels to the coordinator use TLS."""
    return bool(read_variable("TRYPACT_CA"))


def coordinator_name() -> str:
    """Return the name that a coordinator's certificate must have; "" for that of its address."""
    return read_variable("TRYPACT_TLS_SERVER_NAME")


def tls_of_environment(address: str) -> ClientTls | None:
    """Return the files for a connection to a coordinator; None if it has no TLS."""
    if not has_authority() or address.startswith("unix:"):
        return None
    authority = read_variable("TRYPACT_CA")
    return _shared_tls(
        "" if authority == "system" else authority,
        read_variable("TRYPACT_CLIENT_CERT"),
        read_variable("TRYPACT_CLIENT_KEY"),
    )


# A new client uses the last valid files too.
_shared_tls = lru_cache(maxsize=1)(ClientTls)


def _hosts_of(fields: dict[str, Any]) -> tuple[str, ...]:
    subject = [attribute for part in fields.get("subject", ()) for attribute in part]
    names = fields.get("subjectAltName") or subject
    return tuple(name for kind, name in names if kind in ("DNS", "IP Address", "commonName"))


def _decode(certificate: Path, server_context: ssl.SSLContext, flags: int = 0) -> dict[str, Any]:
    """Return the fields of a certificate; none if a client with these flags rejects it.

    The standard library only decodes certificates that a TLS peer has verified.
    """
    client_context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client_context.check_hostname = False
    # The certificate itself is the authority.
    client_context.verify_flags |= ssl.VerifyFlags.VERIFY_X509_PARTIAL_CHAIN | flags
    _trust(client_context, certificate)
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (client, server, client):
            with contextlib.suppress(ssl.SSLWantReadError):
                side.do_handshake()
        return client.getpeercert() or {}
    except ssl.SSLCertVerificationError:
        return {}
