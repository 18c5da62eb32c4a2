"""Tests of the lookup of a payload rule's paths."""

import json
import random
from itertools import product

import pytest

from cluster.payloads import paths
from cluster.payloads.paths import PathSet, value_at
from tests.support.inputs.payloads import read

KEYS = ("a", "b", "0", "1", "a.b", "b.0", "")


def random_node(rng, depth):
    if not depth or rng.random() < 0.2:
        return rng.choice([1, "text", None])
    members = {key: random_node(rng, depth - 1) for key in rng.sample(KEYS, 3)}
    return members if rng.random() < 0.7 else list(members.values())


def test_every_path_with_a_value_is_present():
    rng = random.Random(1)
    candidates = sorted({".".join(keys) for count in (1, 2, 3) for keys in product(KEYS, repeat=count)})
    found = 0
    for _ in range(200):
        document, configured = random_node(rng, 3), rng.sample(candidates, 40)
        with_value = {path for path in configured if value_at(document, path) is not None}
        assert with_value <= PathSet(configured).values({}, document, {}).present
        found += len(with_value)
    assert found > 200


@pytest.mark.parametrize(
    ("preset", "topic", "uplink"),
    [
        ("the-things-stack", "v3/air/devices/roof/up", {"uplink_message": {"decoded_payload": {"t": 1}}}),
        ("chirpstack", "application/7/device/roof/event/up", {"object": {"t": 1}, "deviceInfo": {"tags": {"a": "b"}}}),
    ],
)
def test_a_preset_does_not_look_up_absent_paths(preset, topic, uplink, monkeypatch):
    looked_up = []
    monkeypatch.setattr(paths, "value_at", lambda node, path: looked_up.append(path) or value_at(node, path))
    assert read(json.dumps(uplink), topic, preset=preset)["station"] == "roof"
    assert looked_up == ["device"]
