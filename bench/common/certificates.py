"""A certificate for measurements by TLS, made anew for each."""

from __future__ import annotations

from pathlib import Path

from cluster.config import TlsFiles


def certificates(directory: str) -> tuple[TlsFiles, str]:
    """Make a certificate for this machine; return the settings of the port, and the authority's file."""
    from actors.commands.certificates import (
        new_certificates,  # half a second, which processes that make a load do not need
    )

    made = new_certificates(["localhost"])
    files = {name: Path(directory, name) for name in ("ca.pem", "server.pem", "server.key")}
    for file, content in zip(files.values(), (made.authority, made.server, made.key), strict=True):
        file.touch(0o600)
        file.write_bytes(content)
    return TlsFiles(certificate=str(files["server.pem"]), key=str(files["server.key"])), str(files["ca.pem"])
