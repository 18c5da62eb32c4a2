"""How urgent a view change is, and what is recorded of one that a new coordinator completes."""

import pytest

from cluster.messages import Commit, Prepare, Send
from tests.unit.coordinator.processes_support import cluster, load
from tests.unit.coordinator.support import served


def test_a_view_change_that_was_decided_before_a_crash_is_not_counted_again():
    control = served()
    control.ask("scale", matchers=3, strategy="all_at_once")
    while not control.sent(Commit):
        control.answer()
    steps = control.operation()["steps"]
    again = control.restart()
    again.rejoin()
    again.settle()
    assert again.slots() == [0, 1, 2]
    assert (again.operation()["state"], again.operation()["steps"]) == ("done", steps)
    assert not again.machine.gauges().get("transitions_committed")


@pytest.mark.parametrize(("busy", "is_urgent"), [(0.5, False), (1.0, True)])
def test_the_copy_is_urgent_only_in_a_saturated_cluster(busy, is_urgent):
    control = cluster("separate")
    load(control, busy, 3)
    control.ask("scale", matchers=2)
    control.settle()
    sent = [one.message for one in control.said if isinstance(one, Send)]
    assert {one.is_urgent for one in sent if isinstance(one, Prepare)} == {is_urgent}
