"""`trypact certificates`: creates an authority and certificates for development and tests."""

import datetime
import ipaddress
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from trypact._shared.text_files import read_pem

from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.server.access import URI_KINDS, certificate_token

_DAYS = 365


@click.command()
@click.argument("folder", type=click.Path(path_type=Path))
@click.option(
    "--host",
    "hosts",
    multiple=True,
    default=("localhost", "127.0.0.1"),
    metavar="HOST",
    help="Name or address of the coordinator; can be repeated. [default localhost, 127.0.0.1]",
)
@click.option(
    "--client",
    "clients",
    multiple=True,
    metavar="SCOPE/NAME",
    help="Also create SCOPE-NAME.pem, which grants a client this scope, for example operator/ada "
    "or participant/payment; can be repeated.",
)
def certificates(folder: Path, hosts: tuple[str, ...], clients: tuple[str, ...]) -> None:
    """Create TLS certificates for development: ca, server and client, each as .pem and .key.

    Existing files are replaced, except the CA, which signs the new certificates. They are
    valid for a year. Use certificates from your own CA in production.
    """
    for client in clients:
        if certificate_token([f"trypact://{client}"]) is None:
            raise click.BadParameter(
                f"{client!r} is not SCOPE/NAME; the scopes are {', '.join(URI_KINDS)}",
                param_hint="--client",
            )
    write_certificates(folder, hosts, clients)
    click.echo(f"TRYPACT_CA={folder / 'ca.pem'}")


def write_certificates(folder: Path, hosts: tuple[str, ...], clients: tuple[str, ...] = ()) -> None:
    """Write the files of the command."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    ca_file, ca_key_file = folder / "ca.pem", folder / "ca.key"
    if ca_file.exists() and ca_key_file.exists():
        authority = x509.load_pem_x509_certificate(read_pem(ca_file))
        loaded: Any = serialization.load_pem_private_key(read_pem(ca_key_file), None)
        signer = authority.subject, loaded
    else:
        signer = _write(folder, "ca", None, [])
    _write(folder, "server", signer, [_host_name(host) for host in hosts])
    _write(folder, "client", signer, [])
    for client in clients:
        uri = x509.UniformResourceIdentifier(f"trypact://{client}")
        _write(folder, client.replace("/", "-"), signer, [uri])


def _write(folder: Path, name: str, signer: Any, names: list[x509.GeneralName]) -> Any:
    """Write a certificate and its key; return its name and key."""
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"trypact development {name}")])
    issuer, issuer_key = signer or (subject, key)
    now = datetime.datetime.fromtimestamp(wall_clock_us() / 1_000_000, datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        # Clocks may differ.
        .not_valid_before(now - datetime.timedelta(days=1))
        .not_valid_after(now + datetime.timedelta(days=_DAYS))
        .add_extension(x509.BasicConstraints(ca=signer is None, path_length=None), critical=True)
        # Clients with strict verification require the next three extensions.
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()),
            critical=False,
        )
        .add_extension(
            x509.KeyUsage(
                digital_signature=True,
                content_commitment=False,
                key_encipherment=False,
                data_encipherment=False,
                key_agreement=False,
                key_cert_sign=signer is None,
                crl_sign=signer is None,
                encipher_only=False,
                decipher_only=False,
            ),
            critical=True,
        )
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    certificate = builder.sign(issuer_key, hashes.SHA256())
    key_file = folder / f"{name}.key"
    # An existing file would keep its mode.
    key_file.unlink(missing_ok=True)
    key_file.touch(mode=0o600)
    key_file.write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    (folder / f"{name}.pem").write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
    return subject, key


def _host_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
