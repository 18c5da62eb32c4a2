"""The tables and examples of the manual hold."""

from __future__ import annotations

import json
import re

import yaml

from cluster.config import config_from
from cluster.mqtt.payloads import PayloadReader
from tests import manual


def test_payloads_have_these_attributes() -> None:
    table = manual.marked("reference/mqtt.md", "payloads")
    rows = re.findall(r"^\| `(.+?)` \| `(.+?)` \| `(.+?)` \|$", table, re.MULTILINE)
    assert len(rows) == 4
    for topic, payload, attributes in rows:
        assert PayloadReader().attributes(topic, payload.encode()) == json.loads(attributes)


def test_the_configuration_opens_a_port_for_others() -> None:
    example = manual.marked("how-to/connect-devices.md", "port")
    config = config_from(yaml.safe_load(example.strip().removeprefix("```yaml").removesuffix("```")))
    assert (config.client_port.host, config.mqtt.port) == ("0.0.0.0", 8883)
