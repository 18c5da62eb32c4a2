"""The end of a leaving slice, when the coordinator restarts meanwhile."""

from cluster.messages import CONNECTION_POINT, EXIT_POINT, Gone, Left, Peer
from tests.support.cluster.coordinator import Control, layers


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
