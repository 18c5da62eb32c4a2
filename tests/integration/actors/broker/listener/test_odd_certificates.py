"""Tests that certificates and revocation lists which bend the standards work whenever OpenSSL accepts them.

Small certificate tools write such files. `cryptography.x509` refuses or warns of most, so they are assembled here.
"""

import base64
import contextlib
import ssl
from dataclasses import dataclass

import pytest
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.client_trust import certificate_of
from cluster.config import TlsFiles
from tests.support.users.certificates import Authority

SEQUENCE, PRINTABLE, TELETEX = 0x30, 0x13, 0x14
END_MS = 2_493_072_000_000  # 1 January 2049


def element(tag, *parts):
    size = len(content := b"".join(parts))
    return (
        bytes([tag, *([size] if size < 128 else [0x81, size] if size < 256 else [0x82, *size.to_bytes(2)])]) + content
    )


def identified(identifier, *parts):
    return element(SEQUENCE, element(0x06, bytes.fromhex(identifier)), *parts)


def pem(label, der):
    return f"-----BEGIN {label}-----\n{base64.encodebytes(der).decode()}-----END {label}-----\n"


@dataclass
class Tool:
    """A tool that issues certificates and lists. With the defaults, it follows the standards."""

    serial: bytes = b"\x05"
    version: bytes = element(0xA0, element(0x02, b"\x02"))
    has_extensions: bool = True
    critical: bytes = b""
    other_extensions: bytes = b""
    string_tag: int = 0x0C
    name_suffix: bytes = b""
    country: bytes = b"DE"
    parameters: bytes = b""

    def certificate(self, subject, key, authority_key):
        is_authority = key is authority_key
        constraints = element(SEQUENCE, element(0x01, b"\xff") * is_authority)
        extensions = identified("551d13", self.critical, element(0x04, constraints)) + self.other_extensions
        fields = (
            self.version,
            element(0x02, self.serial),
            self._algorithm(),
            self._name(b"authority"),
            element(SEQUENCE, *self._dates()),
            self._name(subject),
            key.public_key().public_bytes(serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo),
            element(0xA3, element(SEQUENCE, extensions)) * self.has_extensions,
        )
        return pem("CERTIFICATE", self._signed(fields, authority_key))

    def revocations(self, serial, authority_key):
        number = identified("551d14", self.critical, element(0x04, element(0x02, b"\x01")))
        fields = (
            element(0x02, b"\x01") * self.has_extensions,
            self._algorithm(),
            self._name(b"authority"),
            *self._dates(),
            element(SEQUENCE, element(SEQUENCE, element(0x02, serial), self._dates()[0])),
            element(0xA0, element(SEQUENCE, number)) * self.has_extensions,
        )
        return pem("X509 CRL", self._signed(fields, authority_key))

    def _algorithm(self):
        return identified("2a8648ce3d040302", self.parameters)

    def _dates(self):
        return element(0x17, b"200101000000Z"), element(0x17, b"490101000000Z")

    def _name(self, text):
        country = identified("550406", element(PRINTABLE, self.country))
        common_name = identified("550403", element(self.string_tag, text + self.name_suffix))
        return element(SEQUENCE, element(0x31, country), element(0x31, common_name))

    def _signed(self, fields, key):
        signature = key.sign(signed := element(SEQUENCE, *fields), ec.ECDSA(hashes.SHA256()))
        return element(SEQUENCE, signed, self._algorithm(), element(0x03, b"\0", signature))


TOOLS = {
    "standard": Tool(),
    "negative serial number": Tool(serial=b"\x85"),
    "serial number zero": Tool(serial=b"\0"),
    "version 1": Tool(version=b"", has_extensions=False),
    "explicit version 1": Tool(version=element(0xA0, element(0x02, b"\0")), has_extensions=False),
    "explicitly not critical": Tool(critical=element(0x01, b"\0")),
    "duplicate extension": Tool(other_extensions=2 * identified("2a0304", element(0x04, element(0x05)))),
    "underscore in a PrintableString": Tool(string_tag=PRINTABLE, name_suffix=b"_1"),
    "Latin-1 in a TeletexString": Tool(string_tag=TELETEX, name_suffix=b" M\xfcller"),
    "long names": Tool(name_suffix=b"x" * 80, country=b"GER"),
    "null parameters of ECDSA": Tool(parameters=element(0x05)),
}


def handshake(server_context, device_file):
    """Return the server's side of a connection from a device."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(device_file)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    device, server = context.wrap_bio(down, up), server_context.wrap_bio(up, down, server_side=True)
    for side in (device, server, device):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    server.do_handshake()
    return server


@pytest.mark.parametrize("tool", TOOLS.values(), ids=TOOLS)
def test_a_device_connects_until_it_is_revoked(tool, tmp_path):
    authority_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    authority, revocations, device = (tmp_path / name for name in ("devices.pem", "devices.crl", "van.pem"))
    authority.write_text(tool.certificate(b"authority", authority_key, authority_key))
    revocations.write_text(tool.revocations(b"\x09", authority_key))
    private = key.private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    device.write_text(tool.certificate(b"van", key, authority_key) + pem("PRIVATE KEY", private))
    files = TlsFiles(*map(str, (*Authority(tmp_path).certificate("localhost"), authority, revocations)))

    port = CertificateFiles(files)
    presented, trust = certificate_of(handshake(port.context, device), port.setting), port.trust.changed()
    assert port.lockouts() == []
    assert presented.ends_ms == END_MS
    assert presented.authority in trust.authorities
    assert trust.revoked.isdisjoint(presented.ids)

    revocations.write_text(tool.revocations(tool.serial, authority_key))
    assert presented.ids[0] in CertificateFiles(files).trust.changed().revoked
