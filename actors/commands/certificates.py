"""Generates trial TLS certificates: a server certificate, and a single-use certificate authority that signs it."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

DAYS = 365
"""Validity period of the certificates."""
RSA_BITS = 2048
"""The largest key size that small devices commonly support."""
EARLIER = timedelta(hours=1)
"""Certificates are backdated by this much, because the clocks of other machines may be behind."""
THIS_MACHINE = ("localhost", "127.0.0.1", "::1")
"""Names added to every certificate, so that commands on the broker's machine can connect."""


class Certificates(NamedTuple):
    authority: bytes
    """The CA certificate, which clients must trust."""
    server: bytes
    key: bytes
    until: datetime


def new_certificates(hosts: Sequence[str], *, mutual: bool = False, use_rsa: bool = False) -> Certificates:
    """Generate a CA and a server certificate for these DNS names and IP addresses. The CA's key is discarded.

    Args:
        mutual: Make the certificate valid for client authentication too.
        use_rsa: Use RSA keys instead of elliptic curves, for devices that support only RSA.

    Raises:
        ValueError: A host is neither a valid DNS name nor a usable IP address.
    """
    begin = datetime.now(UTC).replace(microsecond=0)
    until = begin + timedelta(days=DAYS)
    names = [_name(host) for host in dict.fromkeys((*hosts, *THIS_MACHINE))]
    authority_key, key = _new_key(use_rsa), _new_key(use_rsa)
    purposes = [ExtendedKeyUsageOID.SERVER_AUTH, *([ExtendedKeyUsageOID.CLIENT_AUTH] if mutual else [])]
    authority_name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"Kittiwake trial {begin:%Y-%m-%d %H:%M:%S}")])

    def builder(
        subject: x509.Name, public_key: ec.EllipticCurvePublicKey | rsa.RSAPublicKey
    ) -> x509.CertificateBuilder:
        return (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(authority_name)
            .public_key(public_key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(begin - EARLIER)
            .not_valid_after(until)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
            .add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(authority_key.public_key()), critical=False
            )
        )

    authority = (
        builder(authority_name, authority_key.public_key())
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
        .sign(authority_key, hashes.SHA256())
    )
    server = (
        builder(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, hosts[0][:64])]), key.public_key())
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False, encrypts_keys=use_rsa), critical=True)
        .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
        .sign(authority_key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Certificates(authority.public_bytes(pem), server.public_bytes(pem), private, until)


def _new_key(use_rsa: bool) -> ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey:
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
