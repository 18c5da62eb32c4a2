"""When saturation begins, continues and ends."""

from collections import Counter

import pytest

from cluster.config import Config, ProcessSettings
from cluster.messages import Report
from tests.support.cluster.coordinator import Control
from tests.unit.coordinator.processes_support import CP


class Worker(Control):
    """One worker that never grows."""

    def __init__(self):
        super().__init__(Config(processes=ProcessSettings(placement="shared")), can_share=True)
        self.totals = Counter()
        self.serve()
        self.work(0, seconds=2)

    def work(self, busy, *, seconds, publications=5000, do_publishers_wait=False, events=0, logins=0):
        """Return the state of saturation after each of these seconds."""
        self.gauges = {CP: {"slowed_ms:elsewhere": 1000}} if do_publishers_wait else {}
        states = []
        for _ in range(seconds):
            self.totals.update(
                useful_us=round(1e6 * busy), accepted=publications, events=events, logins_accepted=logins
            )
            self.say(CP, Report(self.now_ms, dict(self.totals), {}, [], None))
            self.pass_ms(1000)
            states.append(self.machine.status()["load"]["saturation"])
        return states


def test_saturation_lasts_although_the_waits_of_the_publishers_come_in_waves():
    worker = Worker()
    states = worker.work(0.94, seconds=2, do_publishers_wait=True) + worker.work(0.94, seconds=18)
    assert states == 12 * ["brief"] + 8 * ["lasting"]
    assert worker.work(0.85, seconds=4)[-1] is None


def test_a_process_without_any_idle_time_is_saturated_although_no_publisher_is_late():
    worker = Worker()
    states = worker.work(0.99, seconds=1) + worker.work(0.93, seconds=12)
    assert states == 12 * ["brief"] + ["lasting"]


@pytest.mark.parametrize(("busy", "publications"), [(0.94, 5000), (1, 0)])
def test_a_process_that_keeps_no_publisher_waiting_is_not_saturated(busy, publications):
    assert Worker().work(busy, seconds=5, publications=publications) == 5 * [None]


@pytest.mark.parametrize(("seconds", "expected"), [(1, "brief"), (4, "recurring")])
def test_only_a_spike_and_not_a_single_full_report_makes_the_next_saturation_recur(seconds, expected):
    worker = Worker()
    worker.work(1, seconds=seconds)
    assert worker.work(0.2, seconds=5)[-1] is None
    assert worker.work(1, seconds=1) == [expected]


def test_a_storm_of_logins_is_no_spike_that_the_next_saturation_would_repeat():
    worker = Worker()
    assert worker.work(1, seconds=20, publications=100, logins=100)[-1] == "brief"
    assert worker.work(0.2, seconds=5)[-1] is None
    assert worker.work(1, seconds=1) == ["brief"]


def test_small_batches_that_leave_no_idle_time_are_no_saturation():
    worker = Worker()
    assert worker.work(1, seconds=5, publications=20_000, events=1500) == 5 * [None]
    assert worker.machine.status()["load"]["share"] < 0.5
