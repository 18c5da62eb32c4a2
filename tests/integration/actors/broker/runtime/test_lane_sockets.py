"""TLS and port ranges for the connections between cluster processes."""

import asyncio
import contextlib
import ctypes
import shutil
import socket
import struct

import msgspec
import pytest
import uvloop

from actors.broker.runtime.lane_sockets import LaneSockets, certificate_gauges
from actors.broker.runtime.shell import Shell
from actors.broker.runtime.transport import Identity
from actors.broker.startup.obstacles import check_start
from cluster.client import connect
from cluster.config import Config, LaneSettings, LaneTls, Metrics, RaySettings, config_from, load_config
from cluster.errors import ConfigError
from cluster.messages import COORDINATOR, MATCHER
from cluster.metrics.measures import Measures
from tests.support.brokers.shells import LOOPBACK, MANY, SECRET, read, sockets
from tests.support.conversation import conversation
from tests.support.lanes import OTHER_MACHINE, new_files
from tests.support.users.certificates import Authority
from tests.support.waiting import until

READING = b"a reading that must stay private"


@pytest.fixture
def files(tmp_path):
    return new_files(tmp_path / "ours")


class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, data):
        self.transport.write(data)


class Caller(asyncio.Protocol):
    def __init__(self):
        self.reply = asyncio.get_running_loop().create_future()

    def connection_made(self, transport):
        transport.write(READING)

    def data_received(self, data):
        if not self.reply.done():
            self.reply.set_result(data)

    def connection_lost(self, exc):
        self.data_received(b"")


async def is_echoed(files, host, port):
    caller = Caller()
    try:
        transport = await LaneSockets(LaneSettings(files)).connect(lambda: caller, host, port)
    except OSError:
        return False
    with contextlib.closing(transport):
        return await caller.reply == READING


@contextlib.asynccontextmanager
async def echoing(files, host=OTHER_MACHINE):
    with contextlib.closing(LaneSockets(LaneSettings(files))) as listener:
        yield await listener.listen(Echo, host, 0)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("encrypted", [True, False])
def test_a_capture_between_machines_shows_the_data_only_without_tls(files, run, encrypted):
    captured = bytearray()
    used = files if encrypted else None

    async def copy(reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(65536):
                captured.extend(data)
                writer.write(data)

    async def exchange():
        async with echoing(used) as port:

            async def relay(reader, writer):
                far_reader, far_writer = await asyncio.open_connection(OTHER_MACHINE, port)
                await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

            with contextlib.closing(await asyncio.start_server(relay, OTHER_MACHINE, 0)) as tap:
                assert await is_echoed(used, OTHER_MACHINE, tap.sockets[0].getsockname()[1])

    run(exchange())
    assert (READING in captured) != encrypted


@conversation
async def test_a_peer_needs_a_certificate_of_the_lanes_own_ca(files, tmp_path, caplog):
    certificate, key = Authority(tmp_path).certificate("device")
    client = LaneTls(files.ca, str(certificate), str(key))
    async with echoing(files) as port:
        assert not await is_echoed(None, OTHER_MACHINE, port)
        for _ in range(2):
            assert not await is_echoed(client, OTHER_MACHINE, port)
        assert await is_echoed(files, OTHER_MACHINE, port)
    assert sum("certificate verify failed" in line for line in caplog.messages) == 1
    async with echoing(client) as port:
        assert not await is_echoed(files, OTHER_MACHINE, port)


@conversation
async def test_connections_within_a_machine_use_no_tls(files):
    async with echoing(files, LOOPBACK) as port:
        assert await is_echoed(None, LOOPBACK, port)
        assert await is_echoed(files, LOOPBACK, port)


@conversation
async def test_renewed_files_apply_without_a_restart(files, tmp_path, caplog):
    renewed = new_files(tmp_path / "renewed")
    async with echoing(files) as port:
        shutil.copy(renewed.key, files.key)
        assert not await is_echoed(renewed, OTHER_MACHINE, port)
        assert "key values mismatch" in caplog.text
        shutil.copy(renewed.certificate, files.certificate)
        shutil.copy(renewed.ca, files.ca)
        assert await is_echoed(renewed, OTHER_MACHINE, port)


@pytest.mark.full
@conversation
async def test_a_cluster_delivers_over_tls_and_reconnects(files):
    settings = {"ray": RaySettings(lane_host=OTHER_MACHINE), "metrics": Metrics(enabled=False)}
    async with (
        sockets(layers=MANY, lanes=LaneSettings(files), **settings) as cluster,
        connect(cluster.doors[0], client_id="p") as publisher,
        connect(cluster.doors[1], client_id="s") as subscriber,
    ):
        subscription = await subscriber.subscribe("exists n")
        links = [link for _, link in cluster.links()]
        assert links
        assert all(link.protocol._transport.get_extra_info("ssl_object") for link in links)
        for link in links[::3]:
            link.protocol.abort("cut by the test")
        await publisher.publish_many({"n": number} for number in range(100))
        got = {}
        await read(subscription, 100, got)
        assert got == {"p": list(range(100))}
        assert (await cluster.admin.status())["state"] == "serving"


@conversation
async def test_each_listener_takes_a_free_port_of_the_range():
    with socket.create_server((OTHER_MACHINE, 0)) as taken:
        first = taken.getsockname()[1]
        with pytest.raises(OSError, match=r"all of lanes\.ports"):
            await LaneSockets(LaneSettings(ports=f"{first}-{first}")).listen(Echo, OTHER_MACHINE, 0)
        with contextlib.closing(LaneSockets(LaneSettings(ports=f"{first}-{first + 50}"))) as listener:
            assert first < await listener.listen(Echo, OTHER_MACHINE, 0) <= first + 50


@conversation
async def test_a_starting_process_does_not_take_the_port_that_the_next_coordinator_needs():
    with socket.create_server((LOOPBACK, 0)) as taken:
        first = min(taken.getsockname()[1], 65_000)
    settings = LaneSettings(ports=f"{first}-{first + 50}")
    ports = []
    for layer in (COORDINATOR, MATCHER):
        shell = Shell(Identity(layer, 0, 1), SECRET, failed=print, measures=Measures(layer, 1000))
        ports.append(await shell.listen(LOOPBACK, 0, settings))
        await shell.stop()
    assert ports[0] != ports[1]


@pytest.mark.parametrize("ports", ["7500", "7599-7500", "0-10", "7500-70000", "a-b"])
def test_an_invalid_range_is_refused(ports):
    with pytest.raises(ConfigError, match=r"lanes\.ports: .* is not a range"):
        config_from({"lanes": {"ports": ports}})


def test_the_ca_of_clients_is_refused(files):
    clients = {"certificate": "a", "key": "b", "client_ca": files.ca}
    with pytest.raises(ConfigError, match="also signs clients"):
        config_from({"lanes": {"tls": msgspec.to_builtins(files)}, "client_port": {"tls": clients}})


def test_the_time_until_the_certificate_expires_is_measured(files):
    (left_us,) = certificate_gauges(LaneSettings(files)).values()
    assert round(left_us / 86_400e6) == 365
    assert certificate_gauges(LaneSettings()) == {}
    (left_us,) = certificate_gauges(LaneSettings(msgspec.structs.replace(files, key=files.ca))).values()
    assert left_us <= 0


@conversation
async def test_unusable_files_prevent_the_start(tmp_path):
    (tmp_path / "broker.yaml").write_text("lanes: {tls: {ca: ca.pem, certificate: server.pem, key: server.key}}")
    lanes = load_config(tmp_path / "broker.yaml").lanes
    config = Config(data_directory=str(tmp_path / "data"), lanes=lanes)
    with pytest.raises(ConfigError, match=rf"ca {tmp_path}/ca\.pem: No such file"):
        await check_start(config)
    Authority(tmp_path).certificate("machine", expired=True)
    with pytest.raises(ConfigError, match="has expired"):
        await check_start(config)


@conversation
async def test_a_cancellation_at_the_end_of_the_handshake_does_not_break_the_next_connection(files):
    closed = asyncio.Event()

    class Cancelling(asyncio.Protocol):
        def connection_made(self, transport):
            connecting.cancel()

        def connection_lost(self, exc):
            closed.set()

    async with echoing(files) as port:
        connecting = asyncio.create_task(LaneSockets(LaneSettings(files)).connect(Cancelling, OTHER_MACHINE, port))
        await asyncio.wait([connecting])
        assert connecting.cancelled()
        assert await is_echoed(files, OTHER_MACHINE, port)
        await closed.wait()


@contextlib.contextmanager
def dropping_packets(connection):
    """Make the kernel discard the packets that arrive for a socket. Unlike a firewall rule, this needs no root."""
    attach_filter, detach_filter, return_zero = 26, 27, 6
    program = ctypes.create_string_buffer(struct.pack("HBBI", return_zero, 0, 0, 0))
    connection.setsockopt(socket.SOL_SOCKET, attach_filter, struct.pack("HP", 1, ctypes.addressof(program)))
    yield
    connection.setsockopt(socket.SOL_SOCKET, detach_filter, 0)


@pytest.mark.full
@conversation
async def test_an_idle_dialler_notices_that_its_peer_closed_during_a_cut():
    accepted = []

    class Accepted(asyncio.Protocol):
        def connection_made(self, transport):
            accepted.append(transport)

    with contextlib.closing(LaneSockets()) as lanes:
        dialled = await lanes.connect(asyncio.Protocol, OTHER_MACHINE, await lanes.listen(Accepted, OTHER_MACHINE, 0))
        await until(lambda: accepted)
        peer = accepted[0].get_extra_info("socket")
        peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # one reset, never repeated
        with contextlib.closing(dialled):
            with dropping_packets(dialled.get_extra_info("socket")):
                accepted[0].abort()
                await until(lambda: peer.fileno() < 0)
            await until(dialled.is_closing)
