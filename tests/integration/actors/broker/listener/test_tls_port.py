"""TLS on the client port: accepted and rejected clients, and certificate rotation without disconnects."""

import asyncio
import logging
import random
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from cryptography import x509

from actors.broker.listener import der, handshakes
from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.client_socket import ClientSocket
from actors.broker.listener.clients import Clients
from actors.broker.listener.handshakes import Handshakes
from actors.broker.listener.tls_socket import TlsSocket
from actors.broker.runtime.file_watch import slice_files
from cluster.client import Client, connect
from cluster.client.tls import ALPN
from cluster.config import ClientPort, TlsFiles
from cluster.errors import ConfigError, ConnectionLostError
from cluster.messages import CONNECTION_POINT, ClientBytes, ClientClosed, ClientConnected, Event, HandshakeFailed, Peer
from cluster.wire.codec import FrameReader, decode_server_frame, encode_frame
from cluster.wire.frames import VERSION, Bye, Hello
from tests.support.brokers.shells import LOOPBACK, Sockets, sockets
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority
from tests.support.waiting import WAIT_LIMIT_S, until

PATIENT: dict[str, Any] = {"connect_timeout_s": 60.0}


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path)


def port_with(pair: tuple[Path, Path], client_ca: Path | None = None) -> ClientPort:
    """Return the settings of a port with this certificate and key."""
    certificate, key = map(str, pair)
    return ClientPort(port=0, tls=TlsFiles(certificate=certificate, key=key, client_ca=client_ca and str(client_ca)))


@asynccontextmanager
async def serving(port: ClientPort) -> AsyncIterator[Sockets]:
    """Run a cluster whose client port is open."""
    async with sockets(client_port=port) as cluster:
        while not cluster.shells[Peer(CONNECTION_POINT, 0)].clients.acceptor.is_open:  # type: ignore[union-attr]
            await asyncio.sleep(0.001)  # the coordinator starts serving before the connection point is notified
        yield cluster


def address_of(cluster: Sockets) -> tuple[str, int]:
    host, _, port = cluster.doors[0].removeprefix("kittiwake://").rpartition(":")
    return host, int(port)


def url_of(cluster: Sockets) -> str:
    return "kittiwakes://{}:{}".format(*address_of(cluster))


def files_of(cluster: Sockets) -> CertificateFiles:
    found = cluster.shells[Peer(CONNECTION_POINT, 0)].clients._files
    assert found is not None
    return found


async def serves(client: Client, number: int) -> None:
    """Assert that the client receives its own publication."""
    subscription = await client.subscribe(f"number == {number}")
    await client.publish({"number": number})
    assert (await anext(subscription)).attributes == {"number": number}


async def until_refused(cluster: Sockets, count: int) -> None:
    while cluster.gauge(CONNECTION_POINT, "refused") < count:
        await asyncio.sleep(0.001)


# Who gets in -------------------------------------------------------------------------------------------------------


@conversation
async def test_a_client_without_tls_gets_an_explanation(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    async with serving(port_with(authority.certificate(LOOPBACK))) as cluster:
        with pytest.raises(ConnectionLostError, match="this port speaks TLS: its address begins with kittiwakes://"):
            await connect(cluster.doors[0], **PATIENT)
        await until_refused(cluster, 1)
    assert "connection refused: a client from 127.0.0.1: the client does not speak TLS" in caplog.text


@conversation
async def test_a_frame_that_begins_as_tls_does_is_taken_for_what_it_is(authority: Authority) -> None:
    async with serving(port_with(authority.certificate(LOOPBACK))) as cluster:
        hello = b""
        for length in range(1, 300):
            hello = encode_frame(Hello(VERSION, "x" * length, 1, 10))
            if hello[0] == 22:
                break
        assert hello[0] == 22, "its size ends as the first byte of TLS"
        reader, writer = await asyncio.open_connection(*address_of(cluster))
        writer.write(hello)
        (body,) = FrameReader(1000).feed(await reader.read())
        assert isinstance(decode_server_frame(body), Bye)
        writer.close()


@conversation
async def test_a_tls_client_at_a_plain_port_gets_an_explanation(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    async with sockets() as cluster:
        with pytest.raises(ConnectionLostError, match="does not speak TLS; the address of such a port begins with"):
            await connect(url_of(cluster), ca=authority.file, **PATIENT)
        await until_refused(cluster, 1)
    assert "a client from 127.0.0.1: the client speaks TLS, which this port does not" in caplog.text


@conversation
async def test_handshakes_that_fail_disturb_nobody(authority: Authority, caplog: pytest.LogCaptureFixture) -> None:
    """Truncated and garbage handshakes all count as failures; the log gives at most ten reasons per second."""
    rng = random.Random(1)
    context = ssl.create_default_context(cafile=authority.file)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(incoming, outgoing, server_hostname=LOOPBACK).do_handshake()
    begin = outgoing.read()
    strangers = [begin[: rng.randrange(1, len(begin))] for _ in range(20)]
    strangers += [b"\x16\x03\x01" + rng.randbytes(rng.randrange(1, 400)) for _ in range(20)]
    strangers += [begin[:place] + rng.randbytes(50) + begin[place + 50 :] for place in range(5, len(begin), 30)]
    strangers += [b"", b"GET / HTTP/1.1\r\n\r\n", b"\x16", rng.randbytes(100_000)]
    async with (
        serving(port_with(authority.certificate(LOOPBACK))) as cluster,
        connect(url_of(cluster), ca=authority.file, **PATIENT) as client,
    ):
        for number, data in enumerate(strangers):
            with socket.create_connection(address_of(cluster)) as stranger:
                stranger.sendall(data)
                if number % 2:
                    stranger.shutdown(socket.SHUT_WR)
                    await until_refused(cluster, number + 1)
            if number % 10 == 0:
                await serves(client, number)
        await until_refused(cluster, len(strangers))
        await serves(client, -1)
        shared = cluster.shells[Peer(CONNECTION_POINT, 0)].clients._handshakes
        assert shared is not None
        assert not shared._pending
        assert not shared._queued
    lines = [record.message for record in caplog.records if "connection refused" in record.message]
    assert lines
    assert all("a client from 127.0.0.1: " in line for line in lines)


@conversation
async def test_a_silent_peer_times_out(authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshakes, "HELLO_S", 0.01)
    async with serving(port_with(authority.certificate(LOOPBACK))) as cluster:
        with socket.create_connection(address_of(cluster)) as silent:
            await until_refused(cluster, 1)
            assert silent.recv(1) == b""


@conversation
async def test_beyond_a_number_of_handshakes_the_oldest_is_given_up(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(handshakes, "MAX_PENDING", 3)
    async with serving(port_with(authority.certificate(LOOPBACK))) as cluster:
        silent = [socket.create_connection(address_of(cluster)) for _ in range(5)]
        await until_refused(cluster, 2)
        async with connect(url_of(cluster), ca=authority.file, **PATIENT) as client:
            await serves(client, 1)
        assert cluster.gauge(CONNECTION_POINT, "refused") == 3, "the client has taken the place of one more"
        for stranger in silent:
            stranger.close()


@conversation
async def test_a_browser_gets_no_connection_and_a_client_without_alpn_does(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(port_with(authority.certificate(LOOPBACK))) as cluster:
        for protocols, comes_in in ((["h2", "http/1.1"], False), (["http/1.1"], False), ([], True), ([ALPN], True)):
            context = ssl.create_default_context(cafile=authority.file)
            if protocols:
                context.set_alpn_protocols(protocols)
            reader, writer = await asyncio.open_connection(*address_of(cluster), ssl=context)
            writer.write(encode_frame(Hello(VERSION, "by-hand", 1, 10)))
            assert bool(await reader.read(100)) is comes_in, protocols
            writer.close()
    assert "the client speaks http/1.1" in caplog.text


# Certificates ------------------------------------------------------------------------------------------------------


@conversation
async def test_a_client_refuses_an_expired_certificate_and_one_of_others(
    authority: Authority, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving(port_with(authority.certificate(LOOPBACK, expired=True))) as cluster:
        assert "server.pem has expired: clients will not connect" in caplog.text
        assert files_of(cluster).gauges()["certificate_expires_seconds"] < 0
        await until(lambda: "client_port.tls" in [one.name for one in cluster.coordinator.faults()])
        assert "has expired on" in next(slice_files(cluster.config)).error()
        with pytest.raises(ConnectionLostError, match="certificate has expired"):
            await connect(url_of(cluster), ca=authority.file, **PATIENT)
        with pytest.raises(ConnectionLostError, match="is refused"):
            await connect(url_of(cluster), ca=Authority(tmp_path, "others").file, **PATIENT)
        await until_refused(cluster, 2)
    assert caplog.text.count("it may have refused the certificate") == 2


@conversation
async def test_a_new_certificate_takes_effect_while_clients_stay(authority: Authority, tmp_path: Path) -> None:
    """Existing connections are unaffected, and new connections get the new certificate."""
    (tmp_path / "new").mkdir()
    successor = Authority(tmp_path / "new", "successor")
    pair = authority.certificate(LOOPBACK)
    async with (
        serving(port_with(pair)) as cluster,
        connect(url_of(cluster), ca=authority.file, **PATIENT) as early,
    ):
        subscription = await early.subscribe("exists n")

        async def publish() -> None:
            for begin in range(0, 2000, 20):
                await early.publish_many({"n": begin + step} for step in range(20))

        publishing = asyncio.create_task(publish())
        for new, old in zip(successor.certificate(LOOPBACK), pair, strict=True):
            new.replace(old)
        async with connect(url_of(cluster), ca=successor.file, **PATIENT) as late:
            await serves(late, 1)
        with pytest.raises(ConnectionLostError, match="is refused"):
            await connect(url_of(cluster), ca=authority.file, **PATIENT)
        assert [(await anext(subscription)).attributes["n"] for _ in range(2000)] == list(range(2000))
        await publishing
        assert early.reconnections == 0


@conversation
async def test_the_files_are_looked_at_again_and_again(authority: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshakes, "REFRESH_S", 0.001)
    pair = authority.certificate(LOOPBACK)
    async with serving(port_with(pair)) as cluster:
        before = files_of(cluster).context
        authority.certificate(LOOPBACK)  # writes the same files
        while files_of(cluster).context is before:
            await asyncio.sleep(0.001)


def test_unusable_files_keep_the_old_certificate_and_are_reported_once(
    authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    certificate, key = authority.certificate(LOOPBACK)
    files = CertificateFiles(TlsFiles(certificate=str(certificate), key=str(key)))
    context, ends = files.context, files._ends_s
    good = key.read_bytes()
    for broken in (b"", b"nonsense", authority.certificate(LOOPBACK, name="other")[1].read_bytes(), None):
        caplog.clear()
        if broken is None:
            key.unlink()
        else:
            key.write_bytes(broken)
        files.refresh()
        files.refresh()
        (record,) = caplog.records
        assert record.levelno == logging.ERROR
        assert "the previous certificate stays in use" in record.message
        assert files.context is context
        assert files._ends_s == ends
    key.write_bytes(good)
    files.refresh()
    assert files.context is not context


@pytest.mark.parametrize(
    ("broken", "said"),
    [
        ({"certificate": "absent.pem"}, "absent.pem.*No such file"),
        ({"certificate": "ca.pem"}, "its own unencrypted key in PEM form: key values mismatch"),
        ({"key": "ca.pem"}, "its own unencrypted key"),
        ({"client_ca": "server.key"}, "client_ca .*server.key: no certificates in PEM form"),
        ({"client_ca": "absent.pem"}, "client_ca .*absent.pem: No such file"),
    ],
)
def test_nothing_starts_with_files_that_cannot_be_used(
    authority: Authority, tmp_path: Path, broken: dict[str, str], said: str
) -> None:
    authority.certificate(LOOPBACK)
    names = {"certificate": "server.pem", "key": "server.key"} | broken
    with pytest.raises(ConfigError, match=f"client_port.tls: .*{said}"):
        CertificateFiles(TlsFiles(**{key: str(tmp_path / name) for key, name in names.items()}))


def test_a_working_certificate_gives_way_only_to_a_valid_one(authority: Authority, monkeypatch, caplog) -> None:
    files = CertificateFiles(TlsFiles(*map(str, authority.certificate(LOOPBACK))))
    first, earlier_s = files.context, time.time() - 3 * 86_400
    authority.certificate(LOOPBACK, expired=True)
    files.refresh()
    assert "has expired on" in caplog.text
    authority.certificate(LOOPBACK)
    with monkeypatch.context() as patch:
        patch.setattr(time, "time", lambda: earlier_s)
        files.refresh()
    assert "is not valid before" in caplog.text
    assert files.context is first
    files.refresh()
    assert files.context is not first, "its time has come"


def test_the_end_of_a_certificate_is_read_as_the_library_reads_it(authority: Authority) -> None:
    for expired in (False, True):
        certificate, _ = authority.certificate("a-name.example", LOOPBACK, expired=expired)
        text = certificate.read_text() + authority.file.read_text()
        found = [der.Certificate.of(one).end_s for one in der.blocks_in(text)]
        ends = [one.not_valid_after_utc.timestamp() for one in x509.load_pem_x509_certificates(text.encode())]
        assert found == ends


# Clients' certificates ---------------------------------------------------------------------------------------------


@asynccontextmanager
async def listening(files: TlsFiles) -> AsyncIterator[tuple[int, list[Event]]]:
    """Open a client port without a state machine; yield the port number and the list of events it emits."""
    told: list[Event] = []
    clients = Clients(told.append, (LOOPBACK, 0), CertificateFiles(files))
    _, port = await clients.bind()
    clients.open()
    yield port, told
    clients.close()
    await asyncio.sleep(0)


@conversation
async def test_the_machine_learns_who_a_client_is_by_its_certificate(authority: Authority, tmp_path: Path) -> None:
    certificate, key = map(str, authority.certificate(LOOPBACK))
    devices, strangers = Authority(tmp_path, "devices"), Authority(tmp_path, "strangers")
    files = TlsFiles(certificate=certificate, key=key, client_ca=str(devices.file))
    shown = {
        "gateway-7.example": devices.certificate("gateway-7.example", "other.example", name="gateway"),
        LOOPBACK: devices.certificate(LOOPBACK, name="address"),  # no DNS name: the common name, which is the same
        "": None,
    }
    async with listening(files) as (port, told):
        for name, pair in shown.items():
            context = ssl.create_default_context(cafile=authority.file)
            if pair is not None:
                context.load_cert_chain(*pair)
            _, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
            while not told:
                await asyncio.sleep(0.001)
            connected = told.pop(0)
            assert isinstance(connected, ClientConnected)
            assert (connected.address, connected.certificate_name) == (LOOPBACK, name)
            writer.transport.abort()
            while not told:
                await asyncio.sleep(0.001)
            told.clear()
        context = ssl.create_default_context(cafile=authority.file)
        context.load_cert_chain(*strangers.certificate("gateway-7.example", name="stranger"))
        reader, writer = await asyncio.open_connection(LOOPBACK, port, ssl=context)
        with pytest.raises(ssl.SSLError, match=r"(?i)unknown.ca|certificate"):
            await reader.read()
        while not told:
            await asyncio.sleep(0.001)
        (failed,) = told
        assert isinstance(failed, HandshakeFailed)
        assert "certificate verify failed" in failed.reason
        writer.close()


# The order of handshakes -------------------------------------------------------------------------------------------


@conversation
async def test_the_newest_first_step_and_the_oldest_later_step_alternate(authority: Authority) -> None:
    """A client that disconnected while waiting costs no handshake."""
    certificate, key = map(str, authority.certificate(LOOPBACK))
    shared = Handshakes(CertificateFiles(TlsFiles(certificate=certificate, key=key)), lambda address, reason: None)
    order: list[int] = []
    free = threading.Event()

    class Waiting:
        def __init__(self, number: int) -> None:
            self.number = number

        def abort_handshake(self, reason: str) -> None:
            raise AssertionError(reason)

        def advance_handshake(self, context: ssl.SSLContext) -> None:
            free.wait()
            order.append(self.number)

        def handshake_advanced(self, error: Exception | None) -> None:
            shared.done(self)  # type: ignore[arg-type]

    clients: list[Any] = [Waiting(number) for number in range(9)]
    for client in clients:
        shared.begin(client)
    shared.step(clients[0], is_first=True)
    while shared._queued:
        time.sleep(0)  # the thread has taken the first
    for client in clients[1:]:
        shared.step(client, is_first=client.number < 6)
    shared.lost(clients[3], LOOPBACK, "left")
    free.set()
    while shared._pending:
        await asyncio.sleep(0.001)
    assert order == [0, 5, 6, 4, 7, 2, 8, 1]
    shared.close()


@pytest.mark.parametrize("pauses", [False, True])
@conversation
async def test_a_client_that_leaves_during_its_last_step_still_delivers_its_bytes(authority, monkeypatch, pauses):
    def forward_and_rest(self, nbytes):
        forward(self, nbytes)
        self.pause()
        asyncio.get_running_loop().call_later(0.001, self.resume)

    if pauses:
        forward = ClientSocket.buffer_updated
        monkeypatch.setattr(ClientSocket, "buffer_updated", forward_and_rest)
        monkeypatch.setattr(ClientSocket, "get_buffer", lambda self, _: self._owner.read_buffer[:2])
    advance, has_left = TlsSocket.advance_handshake, threading.Event()
    eof_received = TlsSocket.eof_received

    def advance_late(self, contexts):
        if self._tls is not None:
            assert has_left.wait(WAIT_LIMIT_S)
        return advance(self, contexts)

    def send_and_leave(port):
        context = ssl.create_default_context(cafile=authority.file)
        context.set_ecdh_curve("prime256v1")
        with context.wrap_socket(socket.create_connection((LOOPBACK, port)), server_hostname=LOOPBACK) as client:
            client.sendall(b"reading")

    monkeypatch.setattr(TlsSocket, "advance_handshake", advance_late)
    monkeypatch.setattr(TlsSocket, "eof_received", lambda self: (eof_received(self), has_left.set())[0])
    async with listening(TlsFiles(*map(str, authority.certificate(LOOPBACK)))) as (port, told):
        await asyncio.to_thread(send_and_leave, port)
        await until(lambda: told and isinstance(told[-1], ClientClosed | HandshakeFailed))
        assert b"".join(event.data for event in told if isinstance(event, ClientBytes)) == b"reading"


@pytest.mark.parametrize("later", [3, handshakes.LATE_BATCH_MAX])
@conversation
async def test_the_steps_that_have_queued_are_reported_together(later, authority, monkeypatch):
    batches, reported, free = [], [], threading.Event()
    report = Handshakes._report
    monkeypatch.setattr(
        Handshakes, "_report", lambda own, results: (batches.append(len(results)), report(own, results))
    )
    shared = Handshakes(CertificateFiles(TlsFiles(*map(str, authority.certificate(LOOPBACK)))), lambda *_: None)
    count = handshakes.BATCH_MAX + later
    clients = [Mock(advance_handshake=lambda _: reported.append(free.wait())) for _ in range(count)]
    pauses = []
    for client in clients:
        shared.begin(client)
        shared.step(client, is_first=True)
        pauses.append(shared.pause_s())
    free.set()
    while len(reported) < len(clients):
        time.sleep(0)  # the event loop is busy, and the thread runs ahead
    await asyncio.sleep(0)
    assert batches == [handshakes.BATCH_MAX]
    await until(lambda: sum(batches) == len(clients))
    assert batches == [handshakes.BATCH_MAX, later]
    assert (pauses[0], pauses[-1]) == (0, handshakes.PAUSE_MAX_S), "a lone client waits for nothing"
    shared.close()


@conversation
async def test_the_logins_of_a_batch_follow_its_other_steps_and_keep_their_order(authority):
    shared = Handshakes(CertificateFiles(TlsFiles(*map(str, authority.certificate(LOOPBACK)))), lambda *_: None)
    order, errors = [], [None, ssl.SSLWantReadError(), None, ssl.SSLError(), None]
    clients = [Mock(handshake_advanced=lambda _, number=number: order.append(number)) for number in range(len(errors))]
    shared._report(list(zip(clients, errors, strict=True)))
    await until(lambda: len(order) == len(errors))
    assert order == [1, 3, 0, 2, 4]
    shared.close()


# Session tickets ---------------------------------------------------------------------------------------------------


class Device:
    """A TLS client that chooses which of its records travel together."""

    def __init__(self, context, session=None):
        self.received, self.sent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.received, self.sent, server_hostname=LOOPBACK, session=session)

    async def connect(self, port):
        """Run the handshake, but hold its last message back if that needs no reply."""
        self.reader, self.writer = await asyncio.open_connection(LOOPBACK, port)
        await self.call(self.tls.do_handshake)

    async def call(self, function):
        while True:
            try:
                return function()
            except ssl.SSLWantReadError:
                self.flush()
                self.received.write(await self.reader.read(1 << 16))

    def flush(self):
        self.writer.write(self.sent.read())


@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
@pytest.mark.parametrize("is_early", [False, True])
@conversation
async def test_a_ticket_travels_with_the_reply_to_a_login_that_has_arrived(authority, version, is_early):
    context = ssl.create_default_context(cafile=authority.file)
    context.maximum_version = version
    events, session = [], None
    files = CertificateFiles(TlsFiles(*map(str, authority.certificate(LOOPBACK))), secret=b"cluster")
    clients = Clients(events.append, (LOOPBACK, 0), files)
    _, port = await clients.bind()
    clients.open()
    for number in (1, 2):
        await (device := Device(context, session)).connect(port)
        if not is_early:  # with Nagle's algorithm, a client sends its login only after a packet from the broker
            device.flush()
            await until(lambda number=number: number in clients.sockets)
            assert not clients.sockets[number].transport._outgoing.pending
        device.tls.write(b"login")
        device.flush()
        await until(lambda number=number: (number, b"login") in [one[:2] for one in events])
        is_held = bool(clients.sockets[number].transport._outgoing.pending)
        assert is_held == (is_early and version == ssl.TLSVersion.TLSv1_3)
        clients.send(number, b"reply")
        clients.flush()
        assert await device.call(device.tls.read) == b"reply"
        assert device.tls.session_reused == (number == 2)
        session = device.tls.session
        device.writer.close()
    clients.close()
    await asyncio.sleep(0)
