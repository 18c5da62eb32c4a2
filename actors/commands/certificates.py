"""Makes certificates to try TLS with: one for the broker, and the authority that signs it and nothing else."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

DAYS = 365
"""How long they are good."""
EARLIER = timedelta(hours=1)
"""They are good from before they are made, as the clocks of other machines may be slow."""
THIS_MACHINE = ("localhost", "127.0.0.1", "::1")
"""Names that each certificate has as well, for commands on the broker's own machine."""


class Certificates(NamedTuple):
    """What to write into the files, in PEM.

    authority: what clients trust. server, key: of the connection points. until: the end of both.
    """

    authority: bytes
    server: bytes
    key: bytes
    until: datetime


def new_certificates(hosts: Sequence[str]) -> Certificates:
    """Return a certificate for these DNS names and IP addresses. The authority's own key is thrown away.

    Raises: ValueError for a host that cannot stand in a certificate.
    """
    begin = datetime.now(UTC).replace(microsecond=0)
    until = begin + timedelta(days=DAYS)
    names = [_name(host) for host in dict.fromkeys((*hosts, *THIS_MACHINE))]
    authority_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    authority_name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"Kittiwake trial {begin:%Y-%m-%d %H:%M:%S}")])

    def builder(subject: x509.Name, public_key: ec.EllipticCurvePublicKey) -> x509.CertificateBuilder:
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
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(authority_key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return Certificates(authority.public_bytes(pem), server.public_bytes(pem), private, until)


def _name(host: str) -> x509.GeneralName:
    """Return an IP address or a DNS name. Raises ValueError."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        pass
    else:
        if address.is_unspecified:
            raise ValueError(f"{host} stands for every address of a machine; name those that clients connect to")
        return x509.IPAddress(address)
    try:
        name = host.encode("idna").decode().lower()
    except UnicodeError:
        name = ""
    if re.fullmatch(r"(\*\.)?[a-z0-9_]([a-z0-9._-]*[a-z0-9_])?", name) is None:
        raise ValueError(f"{host!r} is neither an IP address nor a host's name")
    return x509.DNSName(name)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )
