"""`kittiwake tls`: only clients that trust ca.pem accept the server, and only under its listed names."""

import os
import shutil
import ssl
from datetime import timedelta
from pathlib import Path

import pytest
from cryptography import x509

from actors.tools.commands import certificates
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
    assert sorted(path.name for path in folder.iterdir()) == ["ca.key", "ca.pem", "server.key", "server.pem"]
    assert {(folder / name).stat().st_mode & 0o777 for name in ("ca.key", "server.key")} == {0o600}
    for host in ("broker.city.example", "192.0.2.7", "2001:db8::7", "localhost", "127.0.0.1"):
        handshake(folder, host)
    for host, trusts in (("other.example", True), ("192.0.2.8", True), ("192.0.2.7", False)):
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(folder, host, trusts=trusts)


def test_an_address_is_also_a_dns_name_for_old_mbedtls(tmp_path):
    for command in (("new", "192.0.2.7"), ("renew", "192.0.2.8")):
        assert kittiwake("tls", *command, "--directory", str(tmp_path)).exit_code == 0
    extensions = x509.load_pem_x509_certificate((tmp_path / "server.pem").read_bytes()).extensions
    names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value.get_values_for_type(x509.DNSName)
    assert sorted(names) == ["127.0.0.1", "192.0.2.7", "192.0.2.8", "localhost"]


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


def tls(folder, *words, code=0):
    result = kittiwake("tls", *words, "--directory", str(folder))
    assert result.exit_code == code, result.output
    return result.stderr


def made_ago(folder, monkeypatch, days, *words):
    then = certificates._now() - timedelta(days=days)
    with monkeypatch.context() as patch:
        patch.setattr(certificates, "_now", lambda: then)
        tls(folder, "new", *words)


def contents(folder):
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.mark.parametrize("options", [(), pytest.param(("--rsa",), marks=pytest.mark.full)])
def test_an_expired_certificate_is_renewed_and_gains_names(tmp_path, monkeypatch, options):
    made_ago(tmp_path, monkeypatch, 18 * 365, "a.example", *options)
    with pytest.raises(ssl.SSLCertVerificationError, match="expired"):
        handshake(tmp_path, "a.example")
    before = contents(tmp_path)
    assert "warning" not in tls(tmp_path, "renew", "192.0.2.7")
    listed = "for a.example, localhost, 127.0.0.1, ::1, 192.0.2.7, b.example;"
    assert listed in tls(tmp_path, "renew", "b.example", "A.example")
    for host in ("a.example", "b.example", "192.0.2.7", "localhost"):
        handshake(tmp_path, host, ciphers="ECDHE-RSA-AES128-GCM-SHA256" if options else "")
    assert [name for name, data in contents(tmp_path).items() if data != before.get(name)] == ["server.pem"]
    assert "`kittiwake tls renew` renews" in tls(tmp_path, "new", "a.example", code=1)


@pytest.mark.parametrize(("words", "name"), [(("a.example",), "server.pem"), (("--lanes",), "lanes.pem")])
def test_a_renewal_keeps_the_subject_and_the_extensions(tmp_path, words, name):
    tls(tmp_path, "new", *words)
    former = x509.load_pem_x509_certificate((tmp_path / name).read_bytes())
    tls(tmp_path, "renew", *words)
    renewed = x509.load_pem_x509_certificate((tmp_path / name).read_bytes())
    assert (renewed.subject, list(renewed.extensions)) == (former.subject, list(former.extensions))
    assert renewed.serial_number != former.serial_number


def test_a_renewal_follows_a_link_and_stays_readable(tmp_path):
    tls(tmp_path, "new", "a.example")
    (tmp_path / "server.pem").symlink_to((tmp_path / "server.pem").rename(tmp_path / "served.pem"))
    umask = os.umask(0o077)
    try:
        tls(tmp_path, "renew", "b.example")
    finally:
        os.umask(umask)
    assert (tmp_path / "server.pem").is_symlink()
    assert (tmp_path / "served.pem").stat().st_mode & 0o777 == 0o644
    handshake(tmp_path, "b.example")


def test_the_authority_is_found_among_others(tmp_path):
    for folder in (tmp_path / "old", tmp_path):
        tls(folder, "new", "a.example")
    (tmp_path / "ca.pem").write_text((tmp_path / "old/ca.pem").read_text() + (tmp_path / "ca.pem").read_text())
    tls(tmp_path, "renew", "b.example")
    handshake(tmp_path, "b.example")


def test_a_certificate_does_not_outlast_its_authority(tmp_path, monkeypatch):
    made_ago(tmp_path / "old", monkeypatch, certificates.AUTHORITY_DAYS - 10, "a.example")
    assert "ca.pem expires on that day too" in tls(tmp_path / "old", "renew")
    handshake(tmp_path / "old", "a.example")
    made_ago(tmp_path / "older", monkeypatch, certificates.AUTHORITY_DAYS + 1, "a.example")
    assert "ca.pem has expired" in tls(tmp_path / "older", "renew", code=1)


@pytest.mark.parametrize(
    ("fault", "names", "message"),
    [
        ("missing", ["ca.key"], "ca.key is missing"),
        ("missing", ["server.pem"], "name each HOST"),
        ("missing", ["ca.pem"], "--directory"),
        ("damaged", ["ca.key"], "ca.key is not an unencrypted"),
        ("damaged", ["server.pem"], "server.pem has no certificate"),
        ("foreign", ["ca.key"], "ca.pem has no certificate"),
        ("foreign", ["server.key"], "server.pem has no certificate"),
        ("foreign", ["server.pem", "server.key"], "server.pem was not made together with"),
    ],
)
def test_a_refused_renewal_changes_nothing(tmp_path, fault, names, message):
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    for folder in (ours, theirs):
        tls(folder, "new", "a.example")
    for name in names:
        (ours / name).unlink()
        if fault == "damaged":
            (ours / name).write_text("damaged")
        elif fault == "foreign":
            shutil.copy(theirs / name, ours)
    before = contents(ours)
    assert message in tls(ours, "renew", code=1)
    assert "HOST" in tls(theirs, "renew", "a b", code=2)
    assert contents(ours) == before


@pytest.mark.parametrize("lose", [Path.unlink, lambda path: path.write_text("")], ids=["missing", "empty"])
def test_a_lost_certificate_is_issued_again_under_the_same_authority(tmp_path, lose):
    tls(tmp_path, "new", "a.example")
    lose(tmp_path / "server.pem")
    tls(tmp_path, "renew", "b.example")
    handshake(tmp_path, "b.example")
    handshake(tmp_path, "localhost")


@pytest.mark.parametrize(("argument", "ca", "own"), [("broker", "ca", "server"), ("--lanes", "lanes-ca", "lanes")])
def test_a_script_that_leaves_only_the_authoritys_key_can_run_again(tmp_path, argument, ca, own):
    keys = []
    for _ in range(3):
        for name in (f"{ca}.pem", f"{own}.pem", f"{own}.key"):
            (tmp_path / name).unlink(missing_ok=True)
        printed = tls(tmp_path, "new", argument)
        keys.append((tmp_path / f"{ca}.key").read_text())
    assert f"{ca}.key.2" in printed
    assert [(tmp_path / f"{ca}.key.{number}").read_text() for number in (1, 2)] == keys[:2]
    assert f"{ca}.pem is there already" in tls(tmp_path, "new", argument, code=1)


@pytest.mark.parametrize(("address", "host"), [("192.0.2.7", "0.0.0.0"), ("2001:db8::7", '"*"')])
def test_the_suggested_host_serves_the_address(tmp_path: Path, address: str, host: str) -> None:
    assert f"{{host: {host}, " in kittiwake("tls", "new", address, "--directory", str(tmp_path)).stderr
