"""The end of a leaving slice, when the coordinator restarts meanwhile."""

import pytest

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER, Gone, Left, Peer
from tests.support.cluster.coordinator import Control, layers
from tests.support.cluster.crashes import restart_coordinator_of
from tests.support.mqtt.site import Site


def test_a_slice_that_rejoins_last_still_learns_that_a_leaver_is_gone(monkeypatch):
    control, late, leaver = Control(layers(exit_points=2)).serve(), Peer(CONNECTION_POINT, 0), Peer(EXIT_POINT, 1)
    answers = control._answers
    monkeypatch.setattr(control, "_answers", lambda *sent: [one for one in answers(*sent) if one != Left()])
    control.ask("scale", exit_points=1)
    control.settle()
    again = control.restart()
    for peer in sorted(again.running.keys() - {late}):
        again.join(peer)
    again.say(leaver, Left())
    again.join(late)
    again.settle()
    assert leaver not in again.running
    assert late in again.sent(Gone)


@pytest.mark.parametrize("layer", [CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT])
def test_the_lanes_to_a_leaver_are_closed_although_the_coordinator_crashes_before_it_sends_gone(layer):
    site, leaver = Site(), Peer(layer, 1)
    assembly, record = site.assembly, site.assembly.instruct

    def linked():
        return [peer for peer, other in assembly._linked if other == leaver and peer in assembly.roles]

    assembly.instruct = lambda _, out: [one for one in out if type(getattr(one, "message", None)) is not Gone]
    site.scale(**{f"{layer}s": 1})
    site.run_until(lambda: leaver not in assembly.roles)
    assert linked()
    assembly.instruct = record
    restart_coordinator_of(assembly)
    site.wait(1)
    assert linked() == []
