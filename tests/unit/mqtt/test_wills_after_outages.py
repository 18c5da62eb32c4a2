"""Devices back off during an outage, so their wills are held for longer after a long one."""

import pytest

from cluster.config import MqttSettings
from cluster.messages import COORDINATOR_PEER
from cluster.mqtt.packets import Will
from tests.support.mqtt.site import PERSISTENT, Site

each_session = pytest.mark.parametrize("session", [{}, PERSISTENT], ids=["clean", "persistent"])


def device(site, name, session):
    return site.device(name, will=Will(f"state/{name}", b"offline", 1), **session)


def after_outage(outage_s, session, *, is_clean=False, quiet_s=6, **settings):
    """Return a site that has just started again, and a subscriber to the wills of `living` and `dead`."""
    site = Site(mqtt=MqttSettings(**settings))
    for name in ("living", "dead"):
        device(site, name, session)
    site.wait(quiet_s)
    for instruction in site.assembly.coordinator.stop() if is_clean else ():
        site.assembly.perform(COORDINATOR_PEER, instruction)
    while is_clean and not site.assembly.coordinator.has_closed_clients:
        site.step()
    for peer in site.assembly.unsynced():
        site.assembly.sync(peer)
    site.now_ms += 1000 * outage_s
    site.restart(is_clean=False)
    return site, site.device("watcher", "state/#")


@each_session
@pytest.mark.parametrize("is_clean", [False, True], ids=["crash", "stop"])
def test_a_device_that_has_backed_off_is_not_reported(session, is_clean):
    site, watcher = after_outage(70, session, is_clean=is_clean)
    site.wait(57)  # paho-mqtt tries after 1, 3, 7, 15, 31, 63 and 127 s
    device(site, "living", session)
    site.wait(35)
    assert watcher.messages() == []
    site.wait(20)
    assert watcher.messages() == [("state/dead", "offline")]


@each_session
@pytest.mark.parametrize(
    ("outage_s", "settings", "hold_s"),
    [(0, {}, 30), (3600, {}, 130), (3600, {"will_hold_s": 150}, 150), (3600, {"will_hold_s": 10}, 10)],
)
def test_the_length_of_the_hold(session, outage_s, settings, hold_s):
    site, watcher = after_outage(outage_s, session, quiet_s=40, **settings)
    site.wait(hold_s - 3)
    assert watcher.messages() == []
    site.wait(12)
    assert sorted(watcher.messages()) == [("state/dead", "offline"), ("state/living", "offline")]
