"""The sockets of devices that are read once per batch: order, backpressure, and the end of a connection."""

import asyncio
import contextlib
import os
import random
import select
import shutil
import socket
import ssl
import struct
from subprocess import PIPE
from unittest.mock import Mock, call

import pytest
import uvloop

from actors.broker.listener import gathering, polling
from actors.broker.listener.certificate_files import CertificateFiles
from actors.broker.listener.client_socket import READ_BYTES
from actors.broker.listener.clients import Clients
from actors.broker.listener.mqtt_socket import WebRules
from bench.common.certificates import certificates
from cluster.messages import ClientBytes, ClientClosed, ClientConnected, ClientReads
from tests.support.waiting import WAIT_LIMIT_S, until

pytestmark = pytest.mark.skipif(not polling.IS_AVAILABLE, reason="needs epoll")
BAD_RECORD = (
    "TLS error: record layer failure"
    if ssl.OPENSSL_VERSION_INFO >= (3, 2)
    else "TLS error: decryption failed or bad record mac"
)


class Port:
    """An MQTT port whose batches end only when the test says so. `log` lists (connection, bytes or event type)."""

    def __init__(self, files=None, authority=None):
        self.log, self.devices, self.faults = [], [], []
        self.clients = Clients(self._record, ("127.0.0.1", 0), files and CertificateFiles(files))
        self.tls = authority and ssl.create_default_context(cafile=authority)
        self.gathering = self.clients.gathering
        self.gathering.wait_ms = 100_000

    def _record(self, event):
        for one in event.reads if isinstance(event, ClientReads) else [event]:
            self.log.append((one.connection, one.data if isinstance(one, ClientBytes) else type(one)))
        if isinstance(event, ClientClosed):
            self.faults.append(event.fault)

    async def connect(self):
        self.devices.append(socket.create_connection(self.address, WAIT_LIMIT_S))
        self.devices[-1].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.tls:
            self.devices[-1] = await asyncio.to_thread(
                self.tls.wrap_socket, self.devices[-1], server_hostname="localhost"
            )
        await until(lambda: (len(self.devices), ClientConnected) in self.log)

    def end_batch(self):
        if self.gathering._timer is not None:
            self.gathering._timer.cancel()
        self.gathering._dispatch_batch()

    def data_of(self, number):
        return b"".join(data for own, data in self.log if own == number and isinstance(data, bytes))

    async def start(self):
        """Connect two devices, and have the sockets of both polled."""
        await self.clients.bind()
        self.address = await self.clients.bind_mqtt("127.0.0.1", 0, WebRules([], 1 << 20))
        self.clients.open()
        for _ in range(2):
            await self.connect()
            self.devices[-1].send(b"0")
        await until(lambda: len(self.gathering._polled or ()) == 2)
        self.end_batch()
        self.log.clear()


@pytest.fixture(params=["plain", "tls"])
def tls(request, tmp_path):
    return certificates(str(tmp_path)) if request.param == "tls" else ()


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def play(request, monkeypatch, tls):
    """Return a function that runs a scenario on a started `Port`, where every small read counts as sporadic."""
    monkeypatch.setattr(gathering, "SILENT_US", -1 << 60)
    monkeypatch.setattr(gathering.Gathering, "_count_sporadic", lambda *_: True)

    async def main(scenario):
        port = Port(*tls)
        try:
            await port.start()
            await scenario(port)
        finally:
            port.clients.close()
            for device in port.devices:
                device.close()
            await until(lambda: not port.clients.sockets)

    return lambda scenario: request.param(main(scenario))


def test_polled_sockets_are_read_only_when_the_batch_ends(play):
    async def scenario(port):
        for device in port.devices:
            device.send(b"1")
        await port.connect()  # the loop has then seen everything that was sent before
        assert port.log.pop() == (3, ClientConnected)
        assert not port.log
        assert not port.gathering._waiting
        port.end_batch()
        assert sorted(port.log) == [(1, b"1"), (2, b"1")]

    play(scenario)


def test_after_an_empty_batch_a_polled_socket_wakes_the_event_loop(play, monkeypatch):
    async def scenario(port):
        port.end_batch()
        monkeypatch.setattr(gathering.Gathering, "_count_sporadic", lambda *_: False)
        port.devices[0].send(b"1")
        await until(lambda: port.log == [(1, b"1")])

    play(scenario)


def test_a_large_message_returns_its_socket_to_the_event_loop_and_arrives_whole(play):
    async def scenario(port):
        data = bytes(range(256)) * 40
        port.devices[0].sendall(data)
        port.end_batch()
        await until(lambda: port.data_of(1) == data)

    play(scenario)


def test_a_paused_socket_is_not_polled(play):
    async def scenario(port):
        port.clients.pause(1)
        for device in port.devices:
            device.send(b"1")
        port.end_batch()
        await asyncio.sleep(0.01)
        port.end_batch()
        assert port.log == [(2, b"1")]
        port.clients.resume(1)
        await until(lambda: port.gathering._waiting)
        port.end_batch()
        assert port.data_of(1) == b"1"

    play(scenario)


@pytest.mark.parametrize("size", [1, polling.PART_BYTES - 1, polling.PART_BYTES, 2 * polling.PART_BYTES, 1900])
def test_a_small_message_arrives_whole_in_its_batch_and_its_socket_stays_polled(play, size):
    async def scenario(port):
        sent = [random.Random(seed).randbytes(size) for seed in range(2)]
        for device, data in zip(port.devices, sent, strict=True):
            device.sendall(data)
            device.sendall(b"more")
        port.end_batch()
        assert sorted(port.log) == [(1, sent[0] + b"more"), (2, sent[1] + b"more")]
        assert len(port.gathering._polled) == 2

    play(scenario)


def test_a_read_is_not_lost_if_an_earlier_one_of_its_batch_pauses_its_connection(play, monkeypatch):
    async def scenario(port):
        def pause_both(event):
            port._record(event)
            port.clients.pause(1)
            port.clients.pause(2)

        monkeypatch.setattr(gathering.Gathering, "_count_sporadic", lambda *_: False)
        port.gathering._dispatch = pause_both
        for device in port.devices:
            device.send(b"1")
        port.end_batch()
        assert sorted(port.log) == [(1, b"1"), (2, b"1")]
        assert not any(client.transport.is_reading() for client in port.clients.sockets.values())
        assert not port.gathering._polled

    play(scenario)


@pytest.mark.parametrize("is_reset", [False, True])
def test_the_last_bytes_of_a_device_precede_its_next_connection(play, is_reset):
    async def scenario(port):
        port.devices[0].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_reset, 0))
        port.devices[0].send(b"last")
        port.devices[0].close()
        await port.connect()
        await until(lambda: (1, ClientClosed) in port.log)
        assert port.log[0] == (1, b"last")

    play(scenario)


def test_unread_bytes_arrive_although_a_write_has_found_the_connection_reset(play):
    async def scenario(port):
        port.devices[0].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        port.devices[0].send(b"last")
        port.devices[0].close()
        port.clients.send(1, b"reply")
        port.clients.flush()
        await until(lambda: port.log == [(1, b"last"), (1, ClientClosed)])
        assert len(port.gathering._polled) == 1

    play(scenario)


def test_the_broker_can_close_a_polled_connection(play):
    async def scenario(port):
        port.clients.send(1, b"bye")
        port.clients.end(1)
        assert await asyncio.to_thread(port.devices[0].recv, 10) == b"bye"
        port.devices[0].close()
        await until(lambda: port.log == [(1, ClientClosed)])

    play(scenario)


def test_a_polled_socket_is_written_without_its_transport(play, monkeypatch):
    async def scenario(port):
        monkeypatch.setattr(type(port.clients.sockets[1]), "write", None)
        port.clients.send(1, b"a\0")
        port.clients.send(1, b"b")
        port.clients.flush()
        assert port.devices[0].recv(10) == b"a\0b"

    play(scenario)


@pytest.mark.parametrize("is_polled_again", [False, True])
def test_a_direct_write_does_not_overtake_the_rest_of_an_incomplete_one(play, is_polled_again):
    async def scenario(port):
        client, data = port.clients.sockets[1], random.Random(1).randbytes(1 << 20)
        client.tcp.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        port.clients.send(1, data)
        port.clients.flush()
        assert client.has_unwritten
        if is_polled_again:
            port.gathering.release(1)
            port.gathering.poll_socket(client)
        received = b""
        port.devices[0].setblocking(False)
        while select.select([port.devices[0]], [], [], 0.01)[0]:  # empties the socket, but not the transport
            with contextlib.suppress(ssl.SSLWantReadError):
                received += port.devices[0].recv(len(data))
        port.devices[0].settimeout(WAIT_LIMIT_S)
        port.clients.send(1, b"next")
        port.clients.flush()
        while len(received) < len(data) + 4:
            received += await asyncio.to_thread(port.devices[0].recv, len(data))
        assert received == data + b"next"

    play(scenario)


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
@pytest.mark.parametrize("ending", ["close_notify", "corrupt"])
def test_the_end_of_tls_closes_a_polled_connection_after_its_last_bytes(play, ending):
    async def scenario(port):
        device = port.devices[0]
        device.send(b"la")
        device.send(b"st")
        if ending == "corrupt":
            socket.socket.send(device, b"\x17\3\3\0\x20" + bytes(32))
        else:
            device.setblocking(False)
            with pytest.raises(ssl.SSLWantReadError):  # the TCP connection stays open
                device.unwrap()
        port.end_batch()
        await until(lambda: (1, ClientClosed) in port.log)
        assert port.log == [(1, b"last"), (1, ClientClosed)]
        assert port.faults == [BAD_RECORD if ending == "corrupt" else ""]

    play(scenario)


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
def test_a_corrupt_record_closes_an_unpolled_connection_after_its_last_bytes(play):
    async def scenario(port):
        port.gathering.release(1)
        port.devices[0].send(b"last")
        socket.socket.send(port.devices[0], b"\x17\3\3\0\x20" + bytes(32))
        await until(lambda: (1, ClientClosed) in port.log)
        assert (port.log, port.faults) == ([(1, b"last"), (1, ClientClosed)], [BAD_RECORD])

    play(scenario)


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
def test_a_corrupt_record_spares_the_other_connections_of_its_batch(play):
    async def scenario(port):
        socket.socket.send(port.devices[0], b"\x17\3\3\0\x20" + bytes(32))
        port.devices[1].send(b"1")
        port.end_batch()
        for number in (1, 2):
            port.clients.send(number, b"reply")
        port.clients.flush()
        assert port.devices[1].recv(10) == b"reply"
        await until(lambda: port.log == [(2, b"1"), (1, ClientClosed)])

    play(scenario)


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
@pytest.mark.parametrize("cut", [3, 10, -1])
def test_a_record_may_end_in_the_next_batch(play, cut):
    async def scenario(port):
        device, data = port.devices[0], random.Random(1).randbytes(1000)
        ours, theirs = socket.socketpair()
        with ours, theirs, socket.socket(fileno=os.dup(device.fileno())) as tcp:
            os.dup2(theirs.fileno(), device.fileno())  # the device's records now come to the test
            device.sendall(b"first")
            first = ours.recv(2000)
            device.sendall(data)
            second = ours.recv(2000)
            tcp.sendall(first + second[:cut])
            port.end_batch()
            assert port.log == [(1, b"first")]
            tcp.sendall(second[cut:])
            port.end_batch()
            assert port.log[1:] == [(1, data)]

    play(scenario)


@pytest.mark.skipif(not shutil.which("openssl"), reason="Python's ssl module cannot update keys")
@pytest.mark.parametrize("tls", ["tls"], indirect=True)
def test_a_polled_connection_continues_after_a_key_update(play):
    async def scenario(port):
        words = "openssl", "s_client", "-quiet", "-no_ign_eof", "-tls1_3", "-connect", "{}:{}".format(*port.address)
        device = await asyncio.create_subprocess_exec(*words, stdin=PIPE, stdout=PIPE, stderr=PIPE)
        try:
            device.stdin.write(b"0")
            await until(lambda: len(port.gathering._polled) == 3)
            port.end_batch()
            device.stdin.write(b"K\n")  # updates its key, and asks the broker to do so too
            await device.stderr.readuntil(b"KEYUPDATE")
            device.stdin.write(b"1")
            await until(lambda: port.end_batch() or port.data_of(3) == b"01")
            port.clients.send(3, b"reply")
            port.clients.flush()
            assert await device.stdout.readexactly(5) == b"reply"
        finally:
            device.kill()
            await device.wait()

    play(lambda port: asyncio.wait_for(scenario(port), WAIT_LIMIT_S))


@pytest.mark.parametrize("tls", ["tls"], indirect=True)
def test_the_session_is_the_private_object_to_which_ssl_only_forwards_reads_and_writes(play):
    async def scenario(port):
        transport = port.clients.sockets[1].transport
        public, (session, _, _) = transport.get_extra_info("ssl_object"), transport.parts()
        assert session is public._sslobj
        wrapper = object.__new__(ssl.SSLObject)
        wrapper._sslobj = inner = Mock()
        assert (wrapper.read(7), wrapper.write(b"1")) == (inner.read.return_value, inner.write.return_value)
        assert (inner.mock_calls, vars(wrapper)) == ([call.read(7), call.write(b"1")], {"_sslobj": inner})

    play(scenario)


def test_a_paused_connection_that_has_ended_passes_on_all_its_bytes(play, tls):
    async def scenario(port):
        record, client = port.clients._dispatch, port.clients.sockets[1]
        port.gathering.wait_ms, sent = 0, b"\x30" + bytes(3 * READ_BYTES // 2)

        def pause_at_each_read(event):
            record(event)
            port.clients.pause(1)

        port.clients.pause(1)
        port.clients._dispatch = port.gathering._dispatch = pause_at_each_read
        await asyncio.to_thread(port.devices[0].sendall, sent)
        port.devices[0].shutdown(socket.SHUT_WR)
        while (1, ClientClosed) not in port.log:
            port.clients.resume(1)
            if tls and client._transport.has_unread:
                assert not client._transport.is_reading(), "the end of file could overtake these bytes"
            await asyncio.sleep(0.001)
        assert port.data_of(1) == sent

    play(lambda port: asyncio.wait_for(scenario(port), WAIT_LIMIT_S))


@pytest.mark.parametrize("crowd", [0, 100])
def test_a_backlog_arrives_whole_through_pauses_and_before_the_end_of_its_connection(play, monkeypatch, crowd):
    monkeypatch.setattr("actors.broker.listener.clients.BACKLOGGED_CROWD", crowd)

    async def scenario(port):
        port.gathering.backlog_us, port.gathering.wait_ms = -1, 1  # every turn is too long
        sent = [b"\x30" + random.Random(seed).randbytes(400_000) for seed in range(2)]
        tcp = port.clients.sockets[1].tcp
        sending = asyncio.gather(*map(asyncio.to_thread, [one.sendall for one in port.devices], sent, strict=True))
        port.end_batch()
        await until(lambda: port.data_of(1))
        port.clients.pause(1)
        port.clients.resume(1)
        await sending
        await until(lambda: port.data_of(1) == sent[0])
        assert crowd or tcp.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 2 * READ_BYTES
        port.devices[1].shutdown(socket.SHUT_WR)
        await until(lambda: (2, ClientClosed) in port.log)
        assert (port.data_of(2), port.log[-1]) == (sent[1], (2, ClientClosed))
        assert not port.gathering.backlog.paused

    play(scenario)
