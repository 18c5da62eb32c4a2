"""The table of ports, and the examples in the guides on devices, other software and scaling policies, hold."""

import json
import tomllib

import msgspec
import pytest
import yaml
from click.testing import CliRunner

from actors.broker.edge.broker import single_process_broker
from actors.cli import main
from actors.services.web.listening import USUAL_PORT
from cluster.config import config_from
from cluster.config.ports import MQTT_PORT
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.mqtt.packets import PubackPacket, PublishPacket
from cluster.payloads.device_messages import device_name, message_kind
from tests.support.brokers.listeners import free_ports
from tests.support.conversation import conversation
from tests.support.inputs.device_messages import published
from tests.support.manual import blocks, code, page, table
from tests.support.mqtt.device import Device

SOFTWARE = page("how-to/connect-other-software.md")


def test_the_ports_are_the_defaults():
    config = config_from({})
    ports = {code(setting): port for port, setting, _ in table(page("start/faq.md"), "port", "setting", "serves")}
    fixed = {"mqtt.port": MQTT_PORT, "web.port": USUAL_PORT}
    fixed |= {f"{name}.port": getattr(config, name).port for name in ("client_port", "metrics", "ngsi")}
    assert {setting: int(port) for setting, port in ports.items() if port.isdigit()} == fixed


def test_the_policy_passes_the_check_with_and_without_its_schedule(tmp_path):
    policy, schedule = blocks(page("how-to/write-a-policy.md"), "yaml")
    for text in (policy, policy + schedule):
        (tmp_path / "fleet.yaml").write_text(text)
        result = CliRunner().invoke(main, ["policy", "check", str(tmp_path / "fleet.yaml")])
        assert (result.exit_code, result.stderr) == (0, "")
        assert "1 to 6" in result.stdout


def test_only_the_readings_of_a_programmed_device_count_as_readings():
    text = page("how-to/program-a-device.md")
    reader = payload_reader(config_from(yaml.safe_load(blocks(text, "yaml")[1])))
    topics = [code(topic).replace("NAME", "pump") for topic, _ in table(text, "topic", "content")]
    messages = [msgspec.msgpack.decode(published(topic, b"online", reader)) for topic in topics]
    assert [message_kind(one) == "reading" for one in messages] == [True, False, False, False]
    assert {device_name(one, ["station"]) for one in messages} == {"pump"}


def test_the_settings_for_telegraf_fit_the_broker():
    *_, telegraf = (yaml.safe_load(block) for block in blocks(SOFTWARE, "yaml"))
    assert config_from(telegraf).mqtt.payloads[0].split
    (consumer,) = tomllib.loads(*blocks(SOFTWARE, "toml"))["inputs"]["mqtt_consumer"]
    assert consumer["max_undelivered_messages"] == config_from({}).mqtt.in_flight_messages


@pytest.mark.full
@conversation
async def test_the_binary_sensor_gets_the_state_of_its_alarm_after_each_restart(tmp_path):
    settings, house, *_ = (yaml.safe_load(block) for block in blocks(SOFTWARE, "yaml"))
    (port,), topic = free_ports(1), house["mqtt"]["binary_sensor"][0]["state_topic"]
    settings["mqtt"]["port"] = port
    settings |= {"data_directory": str(tmp_path / "data"), "client_port": {"port": 0}, "metrics": {"enabled": False}}
    results = []
    for temp, expected in ((9, 1), (4, 2)):
        async with single_process_broker(config_from(settings)):
            sensor, fridge = await Device().connect(port, "house"), await Device().connect(port, "fridge")
            await sensor.subscribe(topic)
            fridge.send(PublishPacket("fridge/state", b'{"temp": %d}' % temp, qos=1, packet_id=1))
            await fridge.get(PubackPacket)
            results += [await sensor.message() for _ in range(expected)]
            await Device.close_all()
    assert [json.loads(payload)["what"] for _, payload in results] == ["entered", "entered", "left"]
    assert {name for name, _ in results} == {topic}
