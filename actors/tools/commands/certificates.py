"""Generates a long-lived certificate authority (CA), and issues and renews the server certificate that it signs."""

import ipaddress
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from cluster.errors import KittiwakeError
from cluster.helpers.files import exists

DAYS = 365
"""Validity period of a server's certificate."""
AUTHORITY_DAYS = 20 * 365 + 5
"""Validity period of the CA certificate, which must outlast the devices that have it."""
RSA_BITS = 2048
"""The largest key size that small devices commonly support."""
EARLIER = timedelta(hours=1)
"""Certificates are backdated by this much, because the clocks of other machines may be behind."""
THIS_MACHINE = ("localhost", "127.0.0.1", "::1")
"""Names added to every certificate, so that commands on the broker's machine can connect."""

PrivateKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
_PEM = serialization.Encoding.PEM


class Certificates(NamedTuple):
    """Certificates and keys in PEM form."""

    authority: bytes
    """The CA certificate, which clients must trust."""
    server: bytes
    key: bytes
    until: datetime
    """When the server's certificate expires."""
    authority_key: bytes


class Authority(NamedTuple):
    certificate: x509.Certificate
    key: PrivateKey

    def issue(self, subject: x509.Name, names: Iterable[x509.GeneralName], key: PrivateKey, mutual: bool) -> Issued:
        """Sign a server's certificate, which is valid for DAYS, or until this authority expires."""
        until = min(_now() + timedelta(days=DAYS), self.certificate.not_valid_after_utc)
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, *([ExtendedKeyUsageOID.CLIENT_AUTH] if mutual else [])]
        usage = _usage(signs_certificates=False, encrypts_keys=isinstance(key, rsa.RSAPrivateKey))
        unique = list(dict.fromkeys(names))
        # mbedTLS before 3.5, as in ESP-IDF 4, compares only DNS names, also if the device connects to an address.
        addresses = [x509.DNSName(str(one.value)) for one in unique if isinstance(one.value, ipaddress.IPv4Address)]
        unique += [one for one in addresses if one not in unique]
        signed = (
            _builder(subject, key, self.certificate.subject, self.key, until)
            .add_extension(x509.SubjectAlternativeName(unique), critical=False)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(usage, critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .sign(self.key, hashes.SHA256())
        )
        is_last = until == self.certificate.not_valid_after_utc
        return Issued(signed.public_bytes(_PEM), list(dict.fromkeys(str(one.value) for one in unique)), until, is_last)


class Issued(NamedTuple):
    certificate: bytes
    hosts: list[str]
    until: datetime
    is_last: bool
    """Whether the authority expires at the same time, so that no renewal can extend the certificate."""


class NotRenewable(KittiwakeError):
    """The files do not belong together, are damaged, or have an expired authority."""


def new_certificates(hosts: Sequence[str], *, mutual: bool = False, use_rsa: bool = False) -> Certificates:
    """Generate a CA and a server certificate for these DNS names and IP addresses.

    Args:
        mutual: Make the certificate valid for client authentication too.
        use_rsa: Use RSA keys instead of elliptic curves, for devices that support only RSA.

    Raises:
        ValueError: A host is neither a valid DNS name nor a usable IP address.
    """
    names = [_name(host) for host in (*hosts, *THIS_MACHINE)]
    authority_key, key = _new_key(use_rsa), _new_key(use_rsa)
    name = _common_name(f"Kittiwake CA {_now():%Y-%m-%d %H:%M:%S}")
    authority = (
        _builder(name, authority_key, name, authority_key, _now() + timedelta(days=AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .sign(authority_key, hashes.SHA256())
    )
    server = Authority(authority, authority_key).issue(_common_name(hosts[0][:64]), names, key, mutual)
    return Certificates(authority.public_bytes(_PEM), server.certificate, _pem(key), server.until, _pem(authority_key))


def renewed_certificate(
    ca: Path, ca_key: Path, certificate: Path, key: Path, hosts: Sequence[str], *, mutual: bool = False
) -> Issued:
    """Issue the certificate in a file again, with its names and these further hosts.

    The server's key stays the same, so that a renewal replaces one file, and a broker never reads half of a pair.
    If the file is missing or empty, the certificate is issued for the hosts alone, and `mutual` gives its purpose.

    Raises:
        ValueError: A host is neither a valid DNS name nor a usable IP address.
        NotRenewable: The message names the file at fault.
        OSError: A file cannot be read.
    """
    added = [_name(host) for host in hosts]
    authority_key, server_key = _read_key(ca_key), _read_key(key)
    authority = _read_certificate(ca, authority_key, ca_key)
    if authority.not_valid_after_utc <= _now():
        raise NotRenewable(f"{ca} has expired on {authority.not_valid_after_utc:%Y-%m-%d}, so clients need a new one")
    issuer = Authority(authority, authority_key)
    if not exists(certificate) or not certificate.stat().st_size:
        if not hosts:
            raise NotRenewable(f"{certificate} is missing or empty; name each HOST to issue it again")
        return issuer.issue(_common_name(hosts[0][:64]), [*added, *map(_name, THIS_MACHINE)], server_key, mutual)
    former = _read_certificate(certificate, server_key, key)
    try:
        former.verify_directly_issued_by(authority)
        names = former.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        purposes = former.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except ValueError, TypeError, InvalidSignature, x509.ExtensionNotFound:
        raise NotRenewable(f"{certificate} was not made together with {ca}; renew it where it was issued") from None
    mutual = ExtendedKeyUsageOID.CLIENT_AUTH in purposes
    return issuer.issue(former.subject, (*names, *added), server_key, mutual)


def _read_key(path: Path) -> PrivateKey:
    with suppress(ValueError, TypeError, UnsupportedAlgorithm):  # TypeError: it is encrypted
        if isinstance(key := serialization.load_pem_private_key(path.read_bytes(), None), PrivateKey):
            return key
    raise NotRenewable(f"{path} is not an unencrypted RSA or elliptic-curve key in PEM form")


def _read_certificate(path: Path, key: PrivateKey, key_path: Path) -> x509.Certificate:
    """Return the certificate of a key. The file may have others too, as while clients change to a new authority."""
    with suppress(ValueError, UnsupportedAlgorithm):
        for one in x509.load_pem_x509_certificates(path.read_bytes()):
            if one.public_key() == key.public_key():
                return one
    raise NotRenewable(f"{path} has no certificate for the key {key_path}")


def _builder(
    subject: x509.Name, key: PrivateKey, issuer: x509.Name, issuer_key: PrivateKey, until: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_now() - EARLIER)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )


def _now() -> datetime:
    return datetime.now(UTC).replace(microsecond=0)


def _common_name(text: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])


def _pem(key: PrivateKey) -> bytes:
    return key.private_bytes(_PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())


def _new_key(use_rsa: bool) -> PrivateKey:
    return rsa.generate_private_key(65537, RSA_BITS) if use_rsa else ec.generate_private_key(ec.SECP256R1())


def _name(host: str) -> x509.GeneralName:
    """Convert a host to an X.509 IP address or DNS name. Raises ValueError if it is neither."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        pass
    else:
        if address.is_unspecified:
            raise ValueError(f"{host} is a wildcard address; name the addresses that clients connect to")
        return x509.IPAddress(address)
    try:
        name = host.encode("idna").decode().lower()
    except UnicodeError:
        name = ""
    if re.fullmatch(r"(\*\.)?[a-z0-9_]([a-z0-9._-]*[a-z0-9_])?", name) is None:
        raise ValueError(f"{host!r} is neither an IP address nor a host's name")
    return x509.DNSName(name)


def _usage(*, signs_certificates: bool, encrypts_keys: bool = False) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=encrypts_keys,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
