"""The tables and examples of the manual hold."""

from __future__ import annotations

import json
import re

import yaml

from cluster.config import config_from
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.mqtt.payloads import PayloadReader
from cluster.readings.devices import with_devices
from tests.support import manual


def test_payloads_have_these_attributes() -> None:
    table = manual.marked("reference/payloads.md", "formats").replace("\\|", "|")
    rows = re.findall(r"^\| .+? \| `(.+?)` \| `(.+?)` \|$", table, re.MULTILINE)
    assert len(rows) == 9
    for payload, attributes in rows:
        assert PayloadReader().attributes("t", payload.encode()) == json.loads(attributes) | {"topic": "t"}


def test_the_example_rules_and_devices_place_a_reading(tmp_path) -> None:
    document = yaml.safe_load(manual.marked("reference/payloads.md", "rules").strip().strip("`").removeprefix("yaml"))
    devices = tmp_path / "sensors.csv"
    table = manual.marked("reference/payloads.md", "devices").strip().strip("`").removeprefix("csv\n")
    devices.write_text(table, encoding="utf-8")
    reader = payload_reader(with_devices(config_from({"mqtt": document["mqtt"] | {"devices": str(devices)}})))
    assert reader.attributes("tele/shed/SENSOR", b'{"t":1}').items() >= {"lat": 40.4238, "district": "Centro"}.items()
    feature = b'{"id":"n1","geometry":{"coordinates":[-3.7,40.4]},"properties":{"no2":3}}'
    assert reader.attributes("geo", feature) == {"station": "n1", "lat": 40.4, "lon": -3.7, "no2": 3, "topic": "geo"}
