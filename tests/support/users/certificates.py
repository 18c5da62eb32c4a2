"""Generate certificate authorities and certificates for TLS tests in the test's own directory."""

import datetime
import ipaddress
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

DAY = datetime.timedelta(days=1)


class Authority:
    """A test certificate authority. `file` is its certificate, which clients pass as `ca`."""

    def __init__(
        self,
        folder: Path,
        name: str = "ca",
        *,
        key_usage: bool = True,
        parent: Authority | None = None,
        signs_lists: bool = True,
    ) -> None:
        self._folder = folder
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._subject = _named(name)
        issuer = parent or self
        builder = _builder(self._subject, issuer._subject, self._key, issuer._key, signs=True, key_usage=False)
        if key_usage:
            builder = builder.add_extension(_usage(signs=True, signs_lists=signs_lists), critical=True)
        self.file = folder / f"{name}.pem"
        self.file.write_bytes(builder.sign(issuer._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))

    def server(self, *hosts: str, expired: bool = False, trusts: Authority | None = None) -> ssl.SSLContext:
        """Return a server TLS context. `trusts` is the authority whose client certificates it accepts."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*self.certificate(*hosts, expired=expired))
        if trusts is not None:
            context.load_verify_locations(trusts.file)
            context.verify_mode = ssl.CERT_OPTIONAL
        return context

    def certificate(self, *hosts: str, expired: bool = False, name: str = "server") -> tuple[Path, Path]:
        """Issue a certificate for these host names and addresses; return the certificate and key files."""
        key = ec.generate_private_key(ec.SECP256R1())
        names = [_general_name(host) for host in hosts]
        builder = _builder(_named(hosts[0]), self._subject, key, self._key, expired=expired).add_extension(
            x509.SubjectAlternativeName(names), critical=False
        )
        files = self._folder / f"{name}.pem", self._folder / f"{name}.key"
        files[0].write_bytes(builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
        files[1].write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        return files

    def revoke(self, certificate: Path, *, expired: bool = False) -> Path:
        """Return a file with a revocation list that contains this certificate."""
        now = datetime.datetime.now(datetime.UTC) - 2 * DAY * expired
        serial = x509.load_pem_x509_certificate(certificate.read_bytes()).serial_number
        revoked = x509.RevokedCertificateBuilder(serial, now - DAY).build()
        builder = x509.CertificateRevocationListBuilder(self._subject, now - DAY, now + DAY, [], [revoked])
        file = self.file.with_suffix(".crl")
        file.write_bytes(builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))
        return file


def _named(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _builder(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    issuer_key: ec.EllipticCurvePrivateKey,
    *,
    signs: bool = False,
    expired: bool = False,
    key_usage: bool = True,
) -> x509.CertificateBuilder:
    """Return an unsigned certificate with everything that strict verification requires."""
    now = datetime.datetime.now(datetime.UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - 2 * DAY)
        .not_valid_after(now - DAY if expired else now + DAY)
        .add_extension(x509.BasicConstraints(ca=signs, path_length=None), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(issuer_key.public_key()), critical=False)
    )
    return builder.add_extension(_usage(signs=signs), critical=True) if key_usage else builder


def _usage(*, signs: bool, signs_lists: bool = True) -> x509.KeyUsage:
    others = ("content_commitment", "key_encipherment", "data_encipherment", "key_agreement", "encipher_only")
    return x509.KeyUsage(
        digital_signature=not signs,
        key_cert_sign=signs,
        crl_sign=signs and signs_lists,
        decipher_only=False,
        **dict.fromkeys(others, False),
    )
