"""Tests of the presets and of a rule's `attributes`, with the shipped configuration."""

import json
from typing import get_args

import pytest

from cluster.config import load_config
from cluster.config.listeners import MqttPayload, PresetName
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.errors import ConfigError
from cluster.payloads.presets import PRESETS
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.readings.reading import Reading, ReadingColumns, readings_of
from tests.support.inputs.payloads import read
from tests.support.manual import ROOT

T, ISO = 1_780_000_000, "2026-05-28T20:26:40"
HERE, GATEWAY = {"latitude": 41.4, "longitude": 2.2}, {"latitude": 1.0, "longitude": 1.0}
UPLINK = {
    "end_device_ids": {"device_id": "roof"},
    "received_at": f"{ISO}.000000001Z",
    "uplink_message": {
        "decoded_payload": {"pm25": 7.5},
        "rx_metadata": [{"rssi": -90, "location": GATEWAY}],
        "locations": {"user": HERE},
    },
}
PLACED, UNPLACED = (41.4, 2.2), (None, None)


def values(**pairs):
    return [{"value_type": name, "value": value} for name, value in pairs.items()]


MESSAGES = [
    ("v3/air@ttn/devices/roof/up", UPLINK, Reading("roof", "pm25", 7.5, T, *PLACED)),
    (
        "v3/air@ttn/devices/van/up",
        UPLINK | {"uplink_message": {"decoded_payload": {"t": 1, **HERE}, "locations": {"user": GATEWAY}}},
        Reading("van", "t", 1, T, *PLACED),
    ),
    (
        "application/7/device/00aa/event/up",
        {
            "time": f"{ISO}+00:00",
            "deviceInfo": {"deviceName": "roof", "tags": {"lat": "41.4", "lon": "2.2"}},
            "object": {"pm25": 7.5, "time": 1234},
        },
        Reading("roof", "pm25", 7.5, T, *PLACED),
    ),
    (
        "application/7/device/00aa/event/up",
        {"object": {"t": 1}, "rxInfo": [{"time": f"{ISO}Z", "rssi": -90, "location": GATEWAY}]},
        Reading("00aa", "rssi", -90, T, *UNPLACED),
    ),
    ("zigbee2mqtt/floor/hall", {"co2": 600, "last_seen": T * 1000}, Reading("floor/hall", "co2", 600, T, *UNPLACED)),
    ("tele/shed/SENSOR", {"Time": ISO, "SDS0X1": {"PM2.5": 7.5}}, Reading("shed", "pm25", 7.5, T + 5, *UNPLACED)),
    ("tele/shed/SENSOR", {"Time": "1970-01-01T00:00:09", "t": 1}, Reading("shed", "t", 1, T + 5, *UNPLACED)),
    (
        "plug-a1/events/rpc",
        {"src": "plug-a1", "method": "NotifyStatus", "params": {"ts": T, "switch:0": {"apower": 9.5}}},
        Reading("plug-a1", "switch:0.apower", 9.5, T, *UNPLACED),
    ),
    (
        "shellies/plug-a1/events/rpc",
        {"params": {"ts": T, "switch:0": {"apower": 9.5}}},
        Reading("plug-a1", "switch:0.apower", 9.5, T, *UNPLACED),
    ),
    (
        "v3/air@ttn/devices/van/up",
        UPLINK | {"uplink_message": {"decoded_payload": {"t": 1, "gps_1": HERE}}},
        Reading("van", "t", 1, T, *PLACED),
    ),
    (
        "application/7/device/00aa/event/up",
        {"object": {"t": 1, "Latitude": 41.4, "Longitude": 2.2}},
        Reading("00aa", "t", 1, T + 5, *PLACED),
    ),
    (
        "airrohr/no-fix",
        {"esp8266id": "1", "sensordatavalues": values(SDS_P1="9.10", GPS_lat="-200.000000", GPS_lon="-200.000000")},
        Reading("1", "pm10", 9.1, T + 5, *UNPLACED),
    ),
    ("plug-a1/status/switch:0", {"apower": 9.5}, Reading("plug-a1", "apower", 9.5, T + 5, *UNPLACED)),
    ("shellies/ht-b2/sensor/temperature", 21.5, Reading("ht-b2", "temperature", 21.5, T + 5, *UNPLACED)),
    ("shellies/pm-c3/relay/0/power", 60, Reading("pm-c3", "relay/0/power", 60, T + 5, *UNPLACED)),
    ("owntracks/ana/van", {"lat": 41.4, "lon": 2.2, "tst": T, "vel": 9}, Reading("ana/van", "vel", 9, T, *PLACED)),
    (
        "airrohr/1",
        {"esp8266id": "0123", "sensordatavalues": values(SDS_P1="9.10", GPS_lat="41.4", GPS_lon="2.2")},
        Reading("0123", "pm10", 9.1, T + 5, *PLACED),
    ),
    (
        "airrohr/api",
        {
            "timestamp": ISO.replace("T", " "),
            "sensor": {"id": 77},
            "location": {"latitude": "41.4", "longitude": "2.2"},
            "sensordatavalues": values(P2="7.50"),
        },
        Reading("77", "pm25", 7.5, T, *PLACED),
    ),
    (
        "/json/key/09/attrs",
        {"t": "1.5", "ts": str(T), "lat": "41.4", "lon": "2.2"},
        Reading("09", "t", 1.5, T, *PLACED),
    ),
    ("/ul/key/n6/attrs/t", 1.5, Reading("n6", "t", 1.5, T + 5, *UNPLACED)),
]


@pytest.fixture(scope="module")
def reader():
    return payload_reader(load_config(ROOT / "configs/devices.yaml"))


@pytest.mark.parametrize(("topic", "payload", "reading"), MESSAGES, ids=[one[0] for one in MESSAGES])
def test_the_map_gets_station_time_and_position(reader, topic, payload, reading):
    assert reading in readings_of(reader.attributes(topic, json.dumps(payload).encode()), ReadingColumns(), T + 5)


@pytest.mark.parametrize(("topic", "payload", "_"), MESSAGES, ids=[one[0] for one in MESSAGES])
def test_a_preset_keeps_the_names_that_filters_already_use(reader, topic, payload, _):
    encoded = json.dumps(payload).encode()
    assert reader.attributes(topic, encoded).keys() >= read(encoded).keys() - {"value"}


@pytest.mark.parametrize(
    "topic", ["zigbee2mqtt/bridge/state", "zigbee2mqtt/a/b/set", "zigbee2mqtt/a/availability", "owntracks/a/b/cmd"]
)
def test_commands_and_status_topics_are_no_stations(reader, topic):
    assert reader.attributes(topic, b'{"t":1}') == {"t": 1, "topic": topic}


@pytest.mark.parametrize(
    ("topic", "payload", "expected"),
    [
        ("garage/sensor/temperature/state", b"21.5", {"station": "garage", "temperature": 21.5}),
        ("garage/climate/heater/mode/state", b"heat", {"station": "garage", "heater.mode": "heat"}),
        ("homie/car/engine/temperature", b"90", {"station": "car", "engine.temperature": 90}),
        ("homie/5/car/engine/temperature", b"90", {"station": "car", "engine.temperature": 90}),
        ("telegraf/a/disk", b"disk,device=sda1,host=a free=7i", {"station": "a", "device": "sda1", "free": 7}),
        ("telegraf/a/mem", b'{"fields":{"free":7},"timestamp":1772359200}', {"fields.free": 7, "time": 1772359200}),
        ("telegraf/a/mem/free", b"7", {"station": "a", "mem.free": 7}),
    ],
)
def test_each_value_of_a_device_with_many_topics_has_its_own_name(reader, topic, payload, expected):
    (found,) = reader.readings(topic, payload)
    assert found.items() >= expected.items()


@pytest.mark.parametrize("topic", ["homeassistant/device/x/config", "zigbee2mqtt/bridge/devices", "zigbee2mqtt/lamp"])
def test_only_the_skipped_values_of_a_reading_are_logged(topic):
    reader = PayloadReader((PayloadRule(preset="zigbee2mqtt"),))
    reader.attributes(topic, json.dumps({f"c{n}": {"name": n} for n in range(300)}).encode())
    assert reader.losses.skipped
    assert len(reader.losses.take_notices()) == topic.endswith("lamp")


def test_a_rule_for_state_topics_keeps_them_readings():
    assert PayloadReader(()).meaning("STATE/pump").about(b"OFFLINE").kind == "bridge"
    assert PayloadReader((PayloadRule("STATE/{device}"),)).meaning("STATE/pump").about(b"OFFLINE") is None


def test_the_configuration_offers_every_preset_and_setting():
    assert list(get_args(PresetName)) == list(PRESETS)
    assert MqttPayload.__struct_fields__ == PayloadRule.__struct_fields__


def test_a_rule_overrides_parts_of_its_preset():
    payload = json.dumps({"Time": ISO, "AM2301": {"Temperature": 20}})
    rule = PayloadRule(
        "{station}/tele/+", preset="tasmota", timezone="Europe/Madrid", attributes={"t": "AM2301.Temperature"}
    )
    found = PayloadReader((rule,)).attributes("shed/tele/SENSOR", payload.encode())
    assert (found["station"], found["t"], found["time"], found["Time"]) == ("shed", 20, T - 7200, ISO)


def test_a_root_keeps_the_time_and_position_of_an_uplink():
    assert read(json.dumps(UPLINK), root="uplink_message.decoded_payload") == {
        "pm25": 7.5,
        "received_at": UPLINK["received_at"],
        "time": UPLINK["received_at"],
        "lat": 41.4,
        "lon": 2.2,
        **{f"uplink_message.locations.user.{name}": value for name, value in HERE.items()},
    }
    assert read('{"time":1,"lat":1,"lon":1,"d":{"time":"own","lat":2}}', root="d") == {"time": "own", "lat": 2}


def test_mapped_attributes_take_the_first_valid_path_and_survive_a_full_publication():
    payload = json.dumps({**{f"k{n}": n for n in range(300)}, "gps": {"lat": None}, "g": {"xy": ["x", "41,4"]}})
    found = read(payload, attributes={"lat": ["gps.lat", "g", "g.xy.0", "g.xy.1"], "station": "topic"})
    assert (found["lat"], found["station"], len(found)) == (41.4, "t", 255)


@pytest.mark.parametrize(
    ("rule", "complaint"),
    [
        (PayloadRule(), "needs a topic or a preset"),
        (PayloadRule("a", timezone="Mars/Olympus"), "not a time zone"),
        (PayloadRule("a", attributes={"topic": "b"}), "cannot have the name 'topic'"),
        (PayloadRule("a", attributes={"b": ""}), "empty path"),
        (PayloadRule("{b}", attributes={"b": "c"}), "also a level"),
    ],
)
def test_invalid_rules(rule, complaint):
    with pytest.raises(ConfigError, match=f"payload rule 1 .*{complaint}"):
        PayloadReader((rule,))


def test_a_root_takes_neither_an_uptime_for_the_time_nor_a_gateway_for_the_position():
    payload = {"ts": 5123, "gateway": HERE, "rxInfo": {"location": HERE}, "gw": HERE, "d": {"t": 1}}
    assert read(json.dumps(payload), root="d") == {"t": 1, "ts": 5123}
    assert read('{"time":5123,"d":{"t":1}}', root="d") == {"t": 1}


@pytest.mark.parametrize(
    ("lat", "lon", "position"),
    [("33.5S", "3,7 W", (-33.5, -3.7)), ("40°30'N", "3°15'E", (40.5, 3.25)), ("4025.1", "3 N", (None, None))],
)
def test_a_mapped_position_keeps_its_hemisphere_and_minutes(lat, lon, position):
    found = read(json.dumps({"y": lat, "x": lon}), attributes={"lat": "y", "lon": "x"})
    assert (found.get("lat"), found.get("lon")) == position


def test_fiware_reads_ultralight_without_a_number(reader):
    assert reader.attributes("/ul/key/door/attrs", b"state|open")["state"] == "open"


@pytest.mark.parametrize(("host", "own"), [(b"a", None), (rb"a\,b", "a,b")])
@pytest.mark.parametrize("split", [False, True])
def test_a_presets_level_keeps_the_payloads_different_value_under_another_name(host, own, split):
    reader = PayloadReader((PayloadRule(preset="telegraf", split=split),))
    (found,) = reader.readings("telegraf/a/net", b"net,host=%s rx=1" % host)
    assert (found["host"], found["station"], found.get("reading.host")) == ("a", "a", own)
    assert not reader.losses.take_notices()


@pytest.mark.parametrize(
    ("time", "timezone", "expected"),
    [
        (ISO, None, None),
        (ISO, "UTC", T),
        (ISO, "Etc/GMT-1", T - 3600),
        (f"{ISO}+02:00", None, T - 7200),
        (f"{ISO}+02:00", "Etc/GMT-1", T - 7200),
        (T, None, T),
    ],
)
def test_tasmotas_time_counts_only_if_its_zone_is_known(time, timezone, expected):
    reader = PayloadReader((PayloadRule(preset="tasmota", timezone=timezone),))
    found = reader.attributes("tele/shed/SENSOR", json.dumps({"Time": time, "t": 1}).encode())
    assert (found.get("time"), found["Time"]) == (expected, time)


def test_the_next_path_replaces_the_time_of_an_unset_gps_clock():
    payload = json.dumps({"gps": "1980-01-06T00:00:12Z", "received": T})
    assert read(payload, attributes={"time": ["gps", "received"]})["time"] == T
