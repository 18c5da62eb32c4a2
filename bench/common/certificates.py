"""Generates temporary certificates for TLS benchmarks."""

import ssl
from pathlib import Path

from cluster.config import TlsFiles


def certificates(directory: str) -> tuple[TlsFiles, str]:
    """Create a certificate for localhost. Return the server's TLS settings and the path of the CA certificate."""
    from actors.tools.commands.certificates import (
        new_certificates,  # imported late to save load generators half a second
    )

    made = new_certificates(["localhost"])
    files = {name: Path(directory, name) for name in ("ca.pem", "server.pem", "server.key")}
    for file, content in zip(files.values(), (made.authority, made.server, made.key), strict=True):
        file.touch(0o600)
        file.write_bytes(content)
    return TlsFiles(certificate=str(files["server.pem"]), key=str(files["server.key"])), str(files["ca.pem"])


def device_context(authority: str) -> ssl.SSLContext:
    """Return a client context for TLS 1.3 with a P-256 key exchange, which trusts the CA certificate at a path."""
    context = ssl.create_default_context(cafile=authority)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_ecdh_curve("prime256v1")  # some systems prefer P-384, whose handshake costs several times as much
    return context
