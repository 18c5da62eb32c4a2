"""Which key exchange a client gets, and where its session ticket is valid. The handshakes run in memory."""

import contextlib
import random
import ssl
import time
from ctypes import c_long

import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from actors.broker.listener import tls_contexts
from actors.broker.listener.certificate_files import CertificateFiles
from cluster.config import TlsFiles
from cluster.wire.client_hello import P_256, ClientHello, read_hello
from tests.support.users.certificates import Authority

P_384, X25519, ML_KEM = 0x18, 0x1D, 0x11EC
TLS_1_2, TLS_1_3 = ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3


class Site:
    def __init__(self, folder):
        self.authority = Authority(folder)
        self.pair = list(map(str, self.authority.certificate("broker")))

    def worker(self, secret=b"cluster", setting="mqtt.tls", **files):
        return CertificateFiles(TlsFiles(*self.pair, **files), setting, secret=secret).contexts

    def device(self, version=TLS_1_3, curve=None):
        context = ssl.create_default_context(cafile=self.authority.file)
        context.maximum_version = version
        if curve:
            context.set_ecdh_curve(curve)
        return context


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def first_bytes(device):
    sent = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        device.wrap_bio(ssl.MemoryBIO(), sent, server_hostname="broker").do_handshake()
    return sent.read()


def connect(device, worker, session=None):
    """Return the device's end of a connection over which it has received a byte."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = device.wrap_bio(down, up, server_hostname="broker", session=session)
    with pytest.raises(ssl.SSLWantReadError):
        client.do_handshake()
    up.write(hello := up.read())
    server = worker.choose(hello).wrap_bio(up, down, server_side=True)
    for side in [server, client] * 4:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    server.write(b"!")
    assert client.read() == b"!"
    client.server = server
    return client


def test_a_ticket_is_valid_at_every_worker_of_the_cluster_for_that_port_and_day(site, monkeypatch):
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s)
    device, first = site.device(), site.worker()
    session = connect(device, first).session
    assert session.ticket_lifetime_hint == tls_contexts.DAY_S
    assert connect(device, site.worker(), session).session_reused
    assert not connect(device, site.worker(secret=b"other"), session).session_reused
    assert not connect(device, site.worker(setting="client_port.tls"), session).session_reused
    now_s += tls_contexts.DAY_S
    assert not connect(device, first, session).session_reused


def test_a_tls_1_2_ticket_is_valid_only_in_its_process(site):
    device, worker = site.device(TLS_1_2), site.worker()
    session = connect(device, worker).session
    assert connect(device, worker, session).session_reused
    assert not connect(device, site.worker(), session).session_reused


def test_the_shared_key_never_encrypts_a_tls_1_2_ticket(site):
    device, workers = site.device(), [site.worker(), site.worker()]
    for worker in workers:  # as `MaxProtocol` in the host's configuration does
        for context in [worker.default, *worker._contexts.values()]:
            context.maximum_version = TLS_1_2
    assert not connect(device, workers[1], connect(device, workers[0]).session).session_reused


def test_without_a_way_to_change_its_key_tls_1_2_gets_no_ticket(site, monkeypatch):
    monkeypatch.setattr(tls_contexts, "openssl", lambda: None)
    tickets = [connect(site.device(version), site.worker()).session.has_ticket for version in (TLS_1_2, TLS_1_3)]
    assert tickets == [False, True]


@pytest.mark.parametrize("version", [TLS_1_2, TLS_1_3])
def test_a_certificate_on_another_curve_still_works(tmp_path, monkeypatch, version):
    monkeypatch.setattr(ec, "SECP256R1", ec.SECP384R1)
    site = Site(tmp_path)
    assert connect(site.device(version), site.worker()).version() == version.name.replace("_", ".")


def test_a_client_that_cannot_resume_gets_no_ticket(site, monkeypatch):
    monkeypatch.setattr(tls_contexts, "read_hello", lambda data: read_hello(data)._replace(can_resume=False))
    assert not connect(site.device(), site.worker()).session.has_ticket


@pytest.mark.parametrize("version", [TLS_1_2, TLS_1_3])
def test_client_certificates_or_the_setting_prevent_tickets(site, version):
    assert not connect(site.device(version), site.worker(tickets=False)).session.has_ticket
    assert not connect(site.device(version), site.worker(client_ca=str(site.authority.file))).session.has_ticket


def test_a_client_certificate_is_checked_again_even_with_a_session_id(site):
    device, worker = site.device(TLS_1_2), site.worker(client_ca=str(site.authority.file))
    device.load_cert_chain(*site.authority.certificate("lamp", name="lamp"))
    first = connect(device, worker)  # kept open, because OpenSSL drops the session of a connection that breaks
    assert not connect(device, worker, first.session).session_reused


@pytest.mark.parametrize(
    ("groups", "shares", "expected"),
    [
        ([P_384, P_256], [P_384], True),
        ([P_384, P_256], [], True),
        ([P_384, P_256], None, True),
        ([P_384], [P_384], False),
        ([X25519, P_256], [X25519], False),
        ([P_384, ML_KEM, P_256], [P_384, ML_KEM], False),
    ],
)
def test_only_a_slow_key_is_replaced(groups, shares, expected):
    assert ClientHello(groups, shares).should_use_p_256 == expected


@pytest.mark.parametrize("host_allows", [True, False])
def test_the_context_for_slow_keys_knows_only_p_256_if_the_host_allows_it(site, monkeypatch, host_allows):
    monkeypatch.setattr(tls_contexts, "_host_allows_p_256", lambda: host_allows)
    worker, device = site.worker(), site.device(curve="secp384r1")
    connect(device, worker)  # a client that knows nothing else keeps its curve
    monkeypatch.setattr(ClientHello, "should_use_p_256", True)
    connect(site.device(), worker)
    with pytest.raises(ssl.SSLError) if host_allows else contextlib.nullcontext():
        connect(device, worker)


def test_the_offers_of_real_clients_are_read_and_other_bytes_raise_nothing(site):
    data = first_bytes(site.device(curve="secp384r1"))
    assert read_hello(data) == ([P_384], [P_384], True)
    assert read_hello(first_bytes(site.device(TLS_1_2, "prime256v1"))) == ([P_256], None, False)
    assert not any(read_hello(data[:end]) for end in range(len(data)))
    rng = random.Random(1)
    for _ in range(2000):
        altered = bytearray(data)
        altered[rng.randrange(len(data))] = rng.randrange(256)
        assert isinstance(read_hello(bytes(altered)), ClientHello | None)


@pytest.mark.parametrize("source", ["certificate", "client_ca"])
def test_only_a_port_with_authorities_searches_them_for_its_chain(site, tmp_path, source):
    middle = Authority(tmp_path, "middle", parent=site.authority)
    certificate, key = middle.certificate("broker", name="below")
    site.pair = [str(certificate), str(key)]
    if source == "certificate":
        certificate.write_bytes(certificate.read_bytes() + middle.file.read_bytes())
    worker = site.worker(client_ca=str(middle.file) if source == "client_ca" else None)
    context = connect(site.device(), worker).server.context  # the device knows only the root
    mode = tls_contexts.openssl().SSL_CTX_ctrl(
        tls_contexts.pointer_of(context), tls_contexts._SET_MODE, c_long(0), None
    )
    assert bool(mode & tls_contexts._NO_AUTO_CHAIN) == (source == "certificate")
