"""The ciphers that every build of Python negotiates."""

import contextlib
import ssl

from actors.broker.listener.certificate_files import read_certificate
from actors.tools.commands.certificates import new_certificates
from cluster.config import TlsFiles
from cluster.helpers.tls import client_context


def negotiated(folder, *, offered=None, accepted=None):
    """Return the cipher of a TLS 1.2 handshake. Each side that is not given a list has Kittiwake's default."""
    made = new_certificates(["broker"], use_rsa=True)
    (both := folder / "both.pem").write_bytes(made.server + made.key)
    server, _ = read_certificate(TlsFiles(certificate=str(both), key=str(both)))
    client = client_context(cadata=made.authority.decode())
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    for context, ciphers in ((client, offered), (server, accepted)):
        if ciphers:
            context.set_ciphers(ciphers)
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = [client.wrap_bio(down, up, server_hostname="broker"), server.wrap_bio(up, down, server_side=True)]
    for end in ends * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return ends[0].cipher()[0]


def test_the_broker_chooses_forward_secrecy_even_if_the_device_prefers_none(tmp_path):
    assert negotiated(tmp_path, offered="AES256-GCM-SHA384:ECDHE-RSA-AES128-SHA") == "ECDHE-RSA-AES128-SHA"


def test_a_client_reaches_an_old_server(tmp_path):
    assert negotiated(tmp_path, accepted="AES128-SHA") == "AES128-SHA"


def test_short_keys_stay_refused():
    assert client_context().security_level >= 2
