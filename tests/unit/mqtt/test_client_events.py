"""Client events are published before their connection point is removed or stopped."""

import pytest

from cluster.config import config_from
from cluster.connection_point.clients import client_events
from cluster.messages import CONNECTION_POINT, Peer
from tests.support.mqtt.site import PERSISTENT, Site

DEVICES = [f"sensor-{number}" for number in range(12)]


@pytest.fixture(params=range(3))
def watched(request, monkeypatch):
    """Return a cluster with devices at its second connection point, and a function that lists their disconnects."""
    monkeypatch.setattr(client_events, "BATCH_EVENTS", 1)  # so that events are queued, as in a large fleet
    site = Site(request.param, log=config_from({"log": {"client_events": True}}).log)
    site.device("watcher", "$kittiwake/clients/disconnected/+", **PERSISTENT).drop()
    for name in DEVICES:
        site.device(name, slot=1)
    site.wait(1)

    def disconnected():
        watcher = site.device("watcher", **PERSISTENT)
        site.wait(1)
        return sorted(name for topic, _ in watcher.messages() if (name := topic.rpartition("/")[2]) != "watcher")

    return site, disconnected


def test_a_stop_loses_no_event(watched):
    site, disconnected = watched
    site.restart()
    site.wait(3)
    assert disconnected() == sorted(DEVICES)


def test_a_removal_loses_no_event(watched):
    site, disconnected = watched
    site.scale(connection_points=1)
    site.run_until(lambda: Peer(CONNECTION_POINT, 1) not in site.assembly.roles)
    site.wait(3)
    assert disconnected() == sorted(DEVICES)


def test_a_removal_that_disconnects_the_late_clients_loses_no_event(watched):
    site, disconnected = watched
    site.scale(connection_points=1)
    site.assembly.coordinator._leavers._deadline_ms = 0
    site.assembly.coordinator._leavers.disconnect_late()
    site.run_until(lambda: Peer(CONNECTION_POINT, 1) not in site.assembly.roles)
    site.wait(3)
    assert disconnected() == sorted(DEVICES)
