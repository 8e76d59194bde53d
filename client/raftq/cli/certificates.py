"""Create a private certificate authority, and certificates signed by it, as PEM files in a directory.

Use it for development, or for a cluster if you have no CA yet. One certificate serves all ports of a node: other nodes
check the name ``URI:raftq:node:NAME`` in it, clients the host names. A client's certificate has
``URI:raftq:client:NAME`` and is not accepted as a node's. Source: ``docs/security.md``, RFC 5280.

Needs the package ``cryptography`` (install ``raftq[certs]``), which nothing else in the client uses.
"""

import datetime as dt
import os
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Literal, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from raftq.platforms import sync
from raftq.system.pem_files import read_pem
from raftq.system.text_files import UnusableFileError

CA_NAME: Final = "ca"
CA_DAYS: Final = 3_650
NODE_URI: Final = "raftq:node:"
CLIENT_URI: Final = "raftq:client:"
LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_BACKDATED: Final = dt.timedelta(hours=1)  # for machines whose clocks are behind
_PRIVATE_MODE: Final = 0o600
_PUBLIC_MODE: Final = 0o644


class InvalidCaError(Exception):
    """The CA in the directory cannot be used. The message is one sentence."""


class WrongKindError(Exception):
    """A file is not the kind of certificate that would replace it. The message is one sentence."""


class Pair(NamedTuple):
    """The files of a certificate and its private key."""

    cert: Path
    key: Path


class CertificateAuthority:
    """The CA in a directory. It is created if there is none.

    A certificate's files are named after its node or client. The name must not be ``ca``, because the CA's own files
    would be replaced.

    Args:
        folder: created if it does not exist.
        now: the current time.

    Raises:
        InvalidCaError: the existing CA cannot be used.
        OSError: the directory cannot be read or written.
    """

    def __init__(self, folder: Path, now: dt.datetime) -> None:
        self.pair = Pair(folder / f"{CA_NAME}.pem", folder / f"{CA_NAME}.key")
        self._folder = folder
        self._now = now
        folder.mkdir(parents=True, exist_ok=True)
        self.is_new = not (self.pair.cert.exists() or self.pair.key.exists())
        if self.is_new:
            self._create()
        else:
            self._load()

    def issue_node_cert(self, name: str, hosts: Sequence[str], days: int) -> Pair:
        """Create or replace the certificate of a node that clients reach under the names ``hosts``."""
        names = [x509.UniformResourceIdentifier(NODE_URI + name)]
        # A node also connects to its peers as a TLS client.
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        return self._issue(name, name, [*names, *_host_names(hosts)], purposes, days)

    def issue_client_cert(self, name: str, days: int) -> Pair:
        """Create or replace the certificate of a client."""
        names = [x509.UniformResourceIdentifier(CLIENT_URI + name)]
        # Node names cannot contain a space, so this common name cannot be mistaken for a node's.
        common_name = f"client {name}"
        return self._issue(name, common_name, names, [ExtendedKeyUsageOID.CLIENT_AUTH], days)

    def _create(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        subject = _subject("raftq private authority")
        builder = (
            _builder(subject, subject, self._key.public_key(), self._now, CA_DAYS)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
        )
        self._certificate = builder.sign(self._key, hashes.SHA256())
        _write_pair(self.pair, self._certificate, self._key)

    def _load(self) -> None:
        cert, key = self.pair
        try:
            self._certificate = x509.load_pem_x509_certificate(read_pem(cert, "certificate"))
            loaded = serialization.load_pem_private_key(read_pem(key, "private key"), password=None)
        except (ValueError, TypeError) as error:
            raise InvalidCaError(f"{cert} and {key} are not a raftq CA: {error}") from None
        if not isinstance(loaded, ec.EllipticCurvePrivateKey):
            raise InvalidCaError(f"{key} is not an elliptic-curve key")
        if loaded.public_key() != self._certificate.public_key():
            raise InvalidCaError(
                f"{key} is not the key of {cert}; after a rotation, use the new CA's directory"
            )
        if self._certificate.not_valid_after_utc <= self._now:
            raise InvalidCaError(f"{cert} has expired; create a new CA in another directory")
        self._key = loaded

    def _issue(
        self,
        stem: str,
        common_name: str,
        names: Sequence[x509.GeneralName],
        purposes: list[x509.ObjectIdentifier],
        days: int,
    ) -> Pair:
        key = ec.generate_private_key(ec.SECP256R1())
        issuer = self._certificate
        builder = (
            _builder(_subject(common_name), issuer.subject, key.public_key(), self._now, days)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()),
                critical=False,
            )
        )
        pair = Pair(self._folder / f"{stem}.pem", self._folder / f"{stem}.key")
        _write_pair(pair, builder.sign(self._key, hashes.SHA256()), key)
        return pair


def hosts_of(path: Path, kind: Literal["node", "client"]) -> list[str]:
    """Return the host names and addresses of a certificate that is about to be replaced; [] if there is no file.

    Raises:
        WrongKindError: the file cannot be read, or is not a raftq certificate of this kind.
    """
    if not path.exists():
        return []
    try:
        pem = read_pem(path, "certificate")
    except UnusableFileError as error:
        raise WrongKindError(f"{error}; to replace it, delete it first") from None
    with suppress(ValueError, x509.ExtensionNotFound):
        extensions = x509.load_pem_x509_certificate(pem).extensions
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uris = names.get_values_for_type(x509.UniformResourceIdentifier)
        if any(uri.startswith(NODE_URI if kind == "node" else CLIENT_URI) for uri in uris):
            return [
                str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)
            ]
    raise WrongKindError(f"{path} is not a {kind}'s certificate; to replace it, delete it first")


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    public_key: ec.EllipticCurvePublicKey,
    now: dt.datetime,
    days: int,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(public_key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _BACKDATED)
        .not_valid_after(now + dt.timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _subject(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def _host_names(hosts: Sequence[str]) -> list[x509.GeneralName]:
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys(hosts):
        try:
            names.append(x509.IPAddress(ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return names


def _write_pair(pair: Pair, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
    """Write both files under temporary names and then rename them, so that no reader sees a partial file."""
    as_pem = serialization.Encoding.PEM
    private = key.private_bytes(
        as_pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    renames = [
        (_write_temporary(pair.key, private, _PRIVATE_MODE), pair.key),
        (_write_temporary(pair.cert, certificate.public_bytes(as_pem), _PUBLIC_MODE), pair.cert),
    ]
    for temporary, path in renames:
        temporary.replace(path)


def _write_temporary(path: Path, data: bytes, mode: int) -> Path:
    temporary = path.with_name(f".{path.name}.new")
    temporary.unlink(missing_ok=True)
    with open(temporary, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
        file.write(data)
        file.flush()
        sync(file.fileno())
    return temporary
