"""`kittiwake tls new`: only clients that trust ca.pem accept the server, and only under its listed names."""

from __future__ import annotations

import ssl
from pathlib import Path

import pytest

from tests.support.clients.cli import kittiwake


def handshake(folder: Path, host: str, *, trusts: bool = True, ciphers: str = "") -> None:
    """Do an in-memory TLS handshake with the certificates in `folder`. Raise ssl.SSLError if the client rejects it."""
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(folder / "server.pem", folder / "server.key")
    client = ssl.create_default_context(cafile=str(folder / "ca.pem") if trusts else None)
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    if ciphers:
        client.maximum_version = ssl.TLSVersion.TLSv1_2
        client.set_ciphers(ciphers)
    ways = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [
        client.wrap_bio(ways[0], ways[1], server_hostname=host),
        server.wrap_bio(ways[1], ways[0], server_side=True),
    ]
    while ends:
        for end in list(ends):
            try:
                end.do_handshake()
                ends.remove(end)
            except ssl.SSLWantReadError:
                pass


def test_clients_accept_the_server_by_each_of_its_names(tmp_path: Path) -> None:
    result = kittiwake(
        "tls", "new", "Broker.city.example", "192.0.2.7", "2001:db8::7", "--directory", str(tmp_path / "x")
    )
    assert result.exit_code == 0, result.output
    assert "kittiwakes://Broker.city.example:7400 --ca ca.pem" in result.stderr
    folder = tmp_path / "x"
    assert sorted(path.name for path in folder.iterdir()) == ["ca.pem", "server.key", "server.pem"]
    assert (folder / "server.key").stat().st_mode & 0o777 == 0o600
    for host in ("broker.city.example", "192.0.2.7", "2001:db8::7", "localhost", "127.0.0.1"):
        handshake(folder, host)
    for host, trusts in (("other.example", True), ("192.0.2.8", True), ("192.0.2.7", False)):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(folder, host, trusts=trusts)


@pytest.mark.full
def test_a_device_with_only_rsa_ciphers_needs_the_option_rsa(tmp_path: Path) -> None:
    for folder, options in (("curves", ()), ("rsa", ("--rsa",))):
        assert kittiwake("tls", "new", "broker", "--directory", str(tmp_path / folder), *options).exit_code == 0
    handshake(tmp_path / "rsa", "broker", ciphers="ECDHE-RSA-AES128-GCM-SHA256")
    with pytest.raises(ssl.SSLError, match="NO_SHARED_CIPHER"):
        handshake(tmp_path / "curves", "broker", ciphers="ECDHE-RSA-AES128-GCM-SHA256")


def test_files_that_are_there_stay(tmp_path: Path) -> None:
    (tmp_path / "server.key").write_text("mine")
    result = kittiwake("tls", "new", "a.example", "--directory", str(tmp_path))
    assert (result.exit_code, "server.key is there already" in result.stderr) == (1, True)
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("server.key", "mine")]


@pytest.mark.parametrize(
    "host", ["0.0.0.0", "::", "kittiwakes://a.example", "a b", "a.example:7400", "", "-a", "x" * 80]
)
def test_what_is_no_host_is_refused(tmp_path: Path, host: str) -> None:
    result = kittiwake("tls", "new", "--directory", str(tmp_path), "--", host)
    assert result.exit_code == 2
    assert "HOST" in result.stderr
    assert not list(tmp_path.iterdir())
