"""A crash skips queued QoS 0 messages only if the client may have got them."""

import pytest

from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.mqtt.packets import DisconnectPacket, PublishPacket
from tests.support.mqtt.site import PERSISTENT, Firmware, Site


def publish(site, *values):
    site.device("meter", slot=1).say(*(PublishPacket("t", b"%d" % one, 1, packet_id=one) for one in values))
    site.wait(1)


def crash(site):
    site.crash(site.assembly.connection_points()[0])
    site.wait(5)


def away():
    site = Site()
    site.device("logger", "t", **PERSISTENT).say(DisconnectPacket())
    return site


@pytest.mark.parametrize("backlog", [(), (1, 2)], ids=["empty queue", "backlog"])
def test_a_crash_before_the_connack_skips_nothing(monkeypatch, backlog):
    site = away()
    publish(site, *backlog)
    with monkeypatch.context() as patch:
        patch.setattr(DurableSessions, "greet", lambda *_: None)  # as while the login waits for another process
        waiting = site.device("logger", **PERSISTENT)
        publish(site, 3)
        assert waiting.came == []
        crash(site)
    assert site.device("logger", **PERSISTENT).messages() == [("t", str(one)) for one in (*backlog, 3)]


@pytest.mark.parametrize("backlog", [(), (1, 2)], ids=["empty queue", "backlog"])
@pytest.mark.parametrize("seed", range(3))
def test_a_crash_after_the_connack_repeats_nothing(seed, backlog):
    site = away()
    site.rng.seed(seed)
    publish(site, *backlog)
    meter, logger = site.device("meter", slot=1), Firmware(site, site.login("logger", **PERSISTENT))
    if not backlog:
        site.wait(1)
        meter._send(PublishPacket("t", b"3"))
    while len(logger.came) < 2:  # CONNACK and a message, whose sending is not on disk yet
        site.step()
    got = logger.messages()
    crash(site)
    assert not set(got) & set(site.device("logger", **PERSISTENT).messages())
