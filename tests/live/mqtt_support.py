"""The helpers that `test_mqtt.py` shares with other test modules."""

import re

import pytest

from tests.support.processes import Up


@pytest.fixture
def ports(large: Up) -> list[int]:
    """Return the MQTT ports of both connection points, from `kittiwake status`."""
    _, document = large.status()
    addresses = [row["mqtt_address"] for row in document["members"] if row["mqtt_address"]]
    assert f"MQTT clients connect to mqtt://{','.join(addresses)}\n" in large.stderr
    return [int(re.fullmatch(r"127\.0\.0\.1:(\d+)", address)[1]) for address in addresses]  # type: ignore[index]
