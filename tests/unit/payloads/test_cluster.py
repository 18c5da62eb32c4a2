"""Tests of payload decoding in a cluster: MQTT devices publish, and filters and rules select their readings."""

import json
from contextlib import asynccontextmanager

import cbor2
import msgpack
import pytest

from cluster.config import config_from
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, Peer
from cluster.mqtt.packets import Properties, PubackPacket, PublishPacket, Will
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_secret
from tests.support.cluster.faults import crash, machine_of, stalled_lane
from tests.support.conversation import conversation
from tests.support.inputs.payloads import metric, sparkplug
from tests.support.mqtt.device import Device
from tests.support.waiting import until

CASES = {
    "tele/barn": ("BME.t", lambda t: f'{{"BME":{{"t":{t}}},"DHT":{{"h":nan}}}}'.encode()),
    "zero": ("t", lambda t: f'{{"t":{t}}}\0'.encode()),
    "latin": ("t", lambda t: f'{{"t":{t},"u":"°C"}}'.encode("latin-1")),
    "plus": ("value", lambda t: f"+{t}".encode()),
    "channels": ("`E.P.0`", lambda t: json.dumps({"E": {"P": [t, 0]}}).encode()),
    "gateways": ("`rx.0.snr`", lambda t: json.dumps({"rx": [{"snr": t}]}).encode()),
    "senml": ("t", lambda t: json.dumps([{"bn": "a:", "n": "t", "v": t}]).encode()),
    "airrohr": ("P2", lambda t: json.dumps({"sensordatavalues": [{"value_type": "P2", "value": str(t)}]}).encode()),
    "text": ("t", lambda t: json.dumps({"t": str(t)}).encode()),
    "influx": ("t", lambda t: f"air,id=a t={t} 1780000000000000000\n".encode()),
    "ul": ("t", lambda t: f"t|{t}|h|40".encode()),
    "cbor": ("t", lambda t: cbor2.dumps({"t": t})),
    "msgpack": ("t", lambda t: msgpack.packb({"t": t})),
    "spBv1.0/g/NDATA/n": ("t", lambda t: sparkplug(metric(name="t", double=t))),
}


@asynccontextmanager
async def cluster(users=None, connection_points=1, **mqtt):
    config = config_from({"mqtt": mqtt, "layers": {"connection_points": connection_points}})
    async with LocalCluster(config=config, users=users) as local:
        try:
            yield local, await local.listen_mqtt()
        finally:
            await Device.close_all()


async def publish(device, topic, payload, **properties):
    device.send(PublishPacket(topic, payload, 1, packet_id=1, properties=Properties(**properties)))
    return (await device.get(PubackPacket)).reason


@conversation
async def test_filters_select_readings_in_every_format_and_payloads_arrive_unchanged():
    async with cluster(payloads=[{"topic": "text", "numbers": True}]) as (_, port):
        device = await Device().connect(port)
        await device.subscribe(*(f"{topic}?{name} > 25" for topic, (name, _) in CASES.items()), "typed?value > 25")
        for topic, (_, payload) in CASES.items():
            device.send(*(PublishPacket(topic, payload(t)) for t in (20.5, 30.5)))
            assert await device.message() == (topic, payload(30.5))
        await publish(device, "typed", cbor2.dumps(30.5), content_type="application/cbor")
        assert await device.message() == ("typed", cbor2.dumps(30.5))


@conversation
async def test_a_preset_and_a_device_file_serve_a_rule_with_a_place(tmp_path):
    (tmp_path / "s.csv").write_text("station,lat,lon\nshed,40.42,-3.7\nfar,10,10\n")
    async with (
        cluster(payloads=[{"preset": "tasmota", "timezone": "UTC"}], devices=str(tmp_path / "s.csv")) as (local, port),
        local.connect("watcher") as watcher,
    ):
        rule = "near(lat, lon, 40.42, -3.7, 500) then when pm25 > 25 lasting 5m per station at time"
        alarms, device = await watcher.subscribe(rule), await Device().connect(port)
        for station in ("far", "shed"):
            for minute in (0, 10):
                payload = {"Time": f"2026-03-01T10:{minute:02}:00", "SDS0X1": {"PM2.5": 30}}
                await publish(device, f"tele/{station}/SENSOR", json.dumps(payload).encode())
        assert (await anext(alarms)).attributes["station"] == "shed"


@pytest.mark.full
@conversation
async def test_aliases_belong_to_the_user_who_declared_them():
    secrets = [str(stored_secret("made"))]
    roles = {"all": {"publish": "all", "receive": "all"}, "own": {"publish": 'topic starts_with "{user}/"'}}
    named = {"edge": {"role": "all", "secrets": secrets}, "other": {"role": "own", "secrets": secrets}}
    birth, forged = (sparkplug(metric(name=name, alias=1, int=0)) for name in ("t", "forged"))
    async with cluster({"roles": roles, "users": named}) as (_, port):
        edge, other = [await Device().connect(port, "a", username=name, password=b"made") for name in named]
        await publish(edge, "spBv1.0/g/NBIRTH/n", birth)
        assert await publish(other, "spBv1.0/g/NBIRTH/n", forged) != 0
        await Device().connect(port, "b", username="edge", password=b"wrong", will=Will("spBv1.0/g/NBIRTH/n", forged))
        again = await Device().connect(port, "c", username="edge", password=b"made")
        await again.subscribe("#?t == 7")
        await publish(again, "spBv1.0/g/NDATA/n", data := sparkplug(metric(alias=1, int=7)))
        assert await again.message() == ("spBv1.0/g/NDATA/n", data)


@pytest.mark.parametrize("crashed", [0, 1], ids=["declarer", "peer"])
@conversation
async def test_the_newest_birth_holds_everywhere_after_a_crash(crashed):
    def names(slot):
        declared = machine_of(local, Peer(CONNECTION_POINT, slot)).parts.payloads.sparkplug.declared_for("", [topic])
        return [one.names for one in declared.values()]

    topic, peer = "spBv1.0/g/NBIRTH/n", Peer(CONNECTION_POINT, 1)
    async with cluster(connection_points=2) as (local, port):
        node = await Device().connect(port, "node")
        await publish(node, topic, sparkplug(metric(name="temperature", alias=1, int=0)))
        await until(lambda: names(1))
        with stalled_lane(local, Peer(ACCESS_POINT, 0), peer, is_lost=True):
            await publish(node, topic, sparkplug(metric(name="pressure", alias=1, int=0)))
            crash(local, peer._replace(slot=crashed))
        await until(lambda: local.status()["recovered"] and names(0) == names(1))
        bridge = await Device().connect(await local.listen_mqtt(connection_point=1), "bridge")
        await bridge.subscribe("#?pressure == 7")
        await publish(bridge, "spBv1.0/g/NDATA/n", data := sparkplug(metric(alias=1, int=7)))
        assert await bridge.message() == ("spBv1.0/g/NDATA/n", data)


@conversation
async def test_operators_see_the_unread_payloads_of_all_connection_points():
    async with cluster(connection_points=2) as (local, port):
        first, second = (
            await Device().connect(port, "a"),
            await Device().connect(await local.listen_mqtt(connection_point=1), "b"),
        )
        await publish(first, "x", b"{broken")
        await publish(first, "x", b'{"t":1,"h":nan}')
        await publish(second, "y", cbor2.dumps(1.5))
        report = await local.admin.payloads()
        assert (report["unread"], report["skipped_values"], report["missing"]) == (2, 1, [])
        assert [(one["client_id"], one["setting"]) for one in report["samples"]] == [
            ("a", None),
            ("b", '{topic: "y", format: cbor}'),
        ]
