"""Standard clients wait for the publish pool over real sockets."""

import asyncio
import contextlib
import ssl

import aiomqtt
import pytest

from actors.broker.listener import spool_file
from cluster.config import ClientPort, Flow, MqttSettings, TlsFiles
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PublishPacket
from tests.support.brokers.shells import LOOPBACK, sockets
from tests.support.conversation import conversation
from tests.support.users.certificates import Authority
from tests.support.waiting import until

PICTURE = bytes(range(256)) * 2000
CAMERAS = 4


@pytest.fixture
def full_spool(monkeypatch):
    monkeypatch.setattr(spool_file, "FILE_BYTES", 0)


@contextlib.asynccontextmanager
async def full_pool(context=None, **sections):
    """Run a cluster whose pool is reserved by a stalled sender. Yield it, its MQTT port, and that sender's socket."""
    async with sockets(mqtt=MqttSettings(port=0), flow=Flow(publish_pool_bytes=800_000), **sections) as cluster:
        (address,) = [row["mqtt_address"] for row in cluster.coordinator.status()["members"] if row["mqtt_address"]]
        port = int(address.rpartition(":")[2])
        _, stalled = await asyncio.open_connection(LOOPBACK, port, ssl=context)
        with contextlib.closing(stalled):
            stalled.write(encode(ConnectPacket(version=4, client_id="stalled"), 4))
            stalled.write(encode(PublishPacket("camera", PICTURE[: len(PICTURE) // 2]), 4)[:100])
            await until(lambda: cluster.gauge("connection_point", "reserved_bytes"))
            yield cluster, port, stalled


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
@pytest.mark.parametrize("way", ["tcp", "websockets"])
@pytest.mark.parametrize("has_spool", [False, True], ids=["unread", "spooled"])
@conversation
async def test_uploads_wait_and_then_arrive_whole(way, has_tls, has_spool, tmp_path, request):
    if not has_spool:
        request.getfixturevalue("full_spool")
    context, sections = None, {}
    if has_tls:
        authority = Authority(tmp_path)
        sections["client_port"] = ClientPort(port=0, tls=TlsFiles(*map(str, authority.certificate(LOOPBACK))))
        context = ssl.create_default_context(cafile=authority.file)
    async with full_pool(context, **sections) as (cluster, port, stalled), contextlib.AsyncExitStack() as stack:
        clients = [aiomqtt.Client(LOOPBACK, port, transport=way, tls_context=context) for _ in range(CAMERAS + 1)]
        archive, *cameras = [await stack.enter_async_context(one) for one in clients]
        await archive.subscribe("camera", qos=1)
        uploads = asyncio.gather(*(one.publish("camera", PICTURE, qos=1) for one in cameras))
        await until(lambda: cluster.gauge("connection_point", "waiting_uploads") == CAMERAS)
        received = cluster.gauge("connection_point", "mqtt_bytes_received")
        assert received > CAMERAS * len(PICTURE) if has_spool else received < len(PICTURE) // 2
        stalled.close()
        await uploads
        assert [(await anext(archive.messages)).payload == PICTURE for _ in cameras] == [True] * CAMERAS


@pytest.mark.full
@pytest.mark.usefixtures("full_spool")
@conversation
async def test_paho_stays_connected_while_its_upload_waits():
    async with full_pool() as (_, port, stalled), aiomqtt.Client(LOOPBACK, port, keepalive=3) as camera:
        upload = asyncio.create_task(camera.publish("camera", PICTURE, qos=1, timeout=60))
        await asyncio.sleep(8)  # without a PINGRESP, paho gives up after two keep-alives
        assert not upload.done()
        stalled.close()
        await upload
