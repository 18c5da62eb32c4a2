"""Links in situations from the field, with real brokers."""

import pytest

from cluster import connect
from cluster.errors import ConfigError
from cluster.links.directions import Link, LinkOptions
from cluster.mqtt.payloads import PayloadReader
from cluster.uplink.reading import NoPrivacyRules, Reading
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.links import linked, publish, subscribed
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.mqtt.mosquitto import NEEDED, mosquitto
from tests.support.waiting import take, until


@NEEDED
@pytest.mark.slow
@conversation
async def test_a_message_that_mosquitto_refuses_by_closing_is_set_aside(tmp_path):
    with mosquitto("max_packet_size 2000") as port:
        url = f"mqtt://127.0.0.1:{port}"
        async with edge_broker(tmp_path / "a") as home, linked(tmp_path / "l", home.url, url, mqtt_version=4) as link:
            sender, watcher = await Device().connect(home.mqtt_port, "sender"), await subscribed(port, "watcher", "#")
            for payload in (b"1", bytes(5000), b"3"):
                await publish(sender, "a/1", payload)
            await until(lambda: link.forward.status().refused)
            while (await watcher.message())[1] != b"3":
                pass
            await Device.close_all()


@NEEDED
@conversation
async def test_a_message_that_a_bridge_brings_back_does_not_leave_again(tmp_path):
    async with edge_broker(tmp_path / "home") as home:
        bridge = (
            f"connection back\naddress 127.0.0.1:{home.mqtt_port}\ntopic a/# out 1\nbridge_protocol_version mqttv50"
        )
        with mosquitto(bridge) as port:
            sender, here = await Device().connect(home.mqtt_port, "s"), await subscribed(home.mqtt_port, "w", "a/1")
            await publish(await Device().connect(port, "first"), "a/0", b"0", retain=True)
            await (await subscribed(home.mqtt_port, "probe", "a/0")).message()  # the bridge works
            async with linked(tmp_path / "link", home.url, f"mqtt://127.0.0.1:{port}", topics=["a/1"]) as link:
                for payload in (b"1", b"2", b"3"):
                    await publish(sender, "a/1", payload)
                    assert [(await here.message())[1] for _ in range(2)] == [payload] * 2
                await until(lambda: link.forward.status().sent == link.forward.status().taken == 3)
            await Device.close_all()


@pytest.mark.full
@NEEDED
@pytest.mark.parametrize("version", [4, 5])
@conversation
async def test_retained_messages_cross_again_only_for_an_end_that_has_lost_them(tmp_path, version):
    with mosquitto() as port:
        sender = await Device().connect(port, "sender")
        await publish(sender, "a/set", b"1", retain=True)

        async def received(broker, folder, count):
            async with connect(broker.url) as app:
                readings = await app.subscribe("exists value")
                ends = f"mqtt://127.0.0.1:{port}", broker.url
                options = {"topics": ["a/#"], "mqtt_version": version, "client_id": "site-7"}
                async with linked(tmp_path / folder, *ends, **options) as link:
                    await until(lambda: link.forward.status().connected)
                    before = await take(readings, count)
                    await publish(sender, "a/end", b"2")
                    values = [one.attributes["value"] for one in (*before, *await take(readings, 1))]
                    await until(lambda: not link.forward.status().numbered)
                    return values

        async with edge_broker(tmp_path / "first") as broker:
            assert await received(broker, "link", 1) == [1, 2]
            assert await received(broker, "link", 0) == [2]
            assert await received(broker, "rebuilt", 1) == [1, 2]
        async with edge_broker(tmp_path / "second") as broker:
            assert await received(broker, "rebuilt", 1) == [1, 2]
        await Device.close_all()


@NEEDED
@conversation
async def test_an_mqtt_broker_that_has_lost_its_state_gets_the_retained_values_again(tmp_path):
    async with edge_broker(tmp_path / "home") as home:
        await publish(await Device().connect(home.mqtt_port, "sender"), "a/set", b"1", retain=True)
        for sent in (1, 2):
            with mosquitto() as port:
                async with linked(tmp_path / "link", home.url, f"mqtt://127.0.0.1:{port}", name="other") as link:
                    await until(lambda: link.forward.status().sent == sent)  # noqa: B023
                    assert await (await subscribed(port, "late", "a/#")).message() == ("a/set", b"1")
                await Device.close_all()


@pytest.mark.full
@conversation
async def test_the_largest_mqtt_message_crosses_with_default_settings(tmp_path):
    payload = b"\xff" * 2_999_900
    async with edge_broker(tmp_path / "home") as home, edge_broker(tmp_path / "city") as city, connect(city.url) as app:
        readings = await app.subscribe("exists topic")
        async with linked(tmp_path / "link", home.url, city.url, sends_all=True):
            await publish(await Device().connect(home.mqtt_port, "camera"), "image", payload)
            assert (await take(readings, 1))[0].content == payload
        await Device.close_all()


def test_a_prefix_is_replaced_and_restored_and_the_client_id_is_the_given_one():
    link = Link("madrid", "cloud", LinkOptions(prefix="devices/7/", removed_prefix="home/", client_id="seven"))
    out, back = link.to_mqtt(), link.from_mqtt(PayloadReader(), 0, is_back=True)
    for direction, topic, renamed in ((out, "home/a", "devices/7/a"), (back, "devices/7/a", "home/a")):
        form = direction.route.outgoing(Reading({"topic": topic}), NoPrivacyRules(), 0)
        assert form.reading.attributes["topic"] == renamed
    logins = out.destination._login, back.source._login  # type: ignore[attr-defined]
    assert [login.client_id for login in logins] == ["seven", "seven-back"]
    with pytest.raises(ConfigError, match="a/# and a/b overlap"):
        LinkOptions(topics=["home/a/#"], back_topics=["a/b"], removed_prefix="home/", mqtt_version=4).check(
            from_mqtt=False, to_mqtt=True
        )
