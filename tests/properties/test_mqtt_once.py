"""Despite faults and scaling, QoS 2 delivers once and a shared subscription gives each message to one member.

Set KITTIWAKE_SEEDS=300 to try more schedules.
"""

from __future__ import annotations

import os

import numpy as np
import pytest

from cluster.connection_point.delivery.shared_groups import GroupDeliveries
from cluster.mqtt.exchanges import Exchanges
from cluster.mqtt.receipts import Receipts
from tests.support.mqtt.world import KeptClient, MqttWorld

SEEDS = int(os.environ.get("KITTIWAKE_SEEDS", "4"))
PAYLOADS = [b"%d" % number for number in range(25)]


def converse(seed, kinds):
    sensor = KeptClient("sensor")
    phone = KeptClient("phone", "air/#", "where/value >= 0/air/+")
    workers = [KeptClient(f"worker-{number}", "$share/work/air/#") for number in range(3)]
    world = MqttWorld(seed, [sensor, phone, *workers])
    world.run_until(lambda: all(client.is_subscribed for client in world.clients))
    sensor.to_publish += PAYLOADS

    def worked():
        return sorted((payload for worker in workers for _, payload in worker.got), key=int)

    def is_over():
        is_quiet = all(one.is_in and not (one.held or one.sending or one.to_publish) for one in world.clients)
        return is_quiet and len(phone.got) >= 2 * len(PAYLOADS) and set(worked()) == set(PAYLOADS)

    world.run_until(is_over, [getattr(world, kind) for kind in world.rng.sample(kinds, len(kinds))])
    for topic in ("air/1", "where/value >= 0/air/1"):
        assert [payload for its_topic, payload in phone.got if its_topic == topic] == PAYLOADS
    if "crash" not in kinds:
        assert worked() == PAYLOADS


CRASHES = ["crash"] * 3 + ["cut"] * 4


@pytest.mark.full(after=2)
@pytest.mark.parametrize("seed", range(SEEDS))
@pytest.mark.parametrize("kinds", [["scale"] * 2 + ["cut"] * 8, CRASHES], ids=["scaling", "crashes"])
def test_each_message_comes_once(seed, kinds):
    converse(seed, kinds)


def _doubles_by_publication_alone(_, session, chunk, came_before):
    return chunk.select(np.flatnonzero(~np.array(came_before)))


MUTANTS = {
    "a repeated PUBLISH counts as new": (Receipts, "find", lambda *_: None),
    "exchanges begin anew": (Exchanges, "resume", lambda *_: None),
    "no waiting for the disk": (Exchanges, "_write_in_order", lambda self, data: self._link.to_client.append(data)),
    "a group's doubles are found as any others": (GroupDeliveries, "deduplicate", _doubles_by_publication_alone),
}


@pytest.mark.full(after=1)
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_broken_protocol_is_noticed(mutant, monkeypatch):
    def try_seeds():
        for seed in range(200):
            converse(seed, CRASHES)

    monkeypatch.setattr(*MUTANTS[mutant])
    with pytest.raises(AssertionError, match=r"does not come|assert \[b"):
        try_seeds()
