"""The verdict, the log and the metrics name the limit while publishers are slowed."""

from datetime import datetime

import pytest

from actors.services.web.console.overview import cluster_screen
from actors.tools.commands.top_view import TopView, screen
from cluster.config import Config, Layers, Timing
from cluster.health.verdict import broker_faults
from cluster.messages import CONNECTION_POINT, COORDINATOR, EXIT_POINT, MATCHER, Heartbeat, Log, Peer, Tick
from cluster.metrics.series import series_of
from tests.support.cluster.coordinator import Control

FIRST, SECOND = Peer(CONNECTION_POINT, 0), Peer(CONNECTION_POINT, 1)


class Cluster:
    def __init__(self):
        self.control = Control(Config(layers=Layers(connection_points=2), timing=Timing(role_lost_ms=60_000))).serve()
        self.machine, self.log = self.control.machine, []

    def report(self, seconds, gauges):
        """Let the slices report these gauges for a time, and return the texts of the faults and of the warnings."""
        for _ in range(4 * seconds):
            for peer in self.control.running:
                self.control.say(peer, Heartbeat(gauges.get(peer, {})))
            self.control.now_ms += 250
            self.log += [one.text for one in self.machine.handle(Tick(self.control.now_ms)) if type(one) is Log]
        status = self.machine.status()
        return tuple([one["text"] for one in status[key]] for key in ("health", "warnings"))

    def metrics(self):
        series = series_of(COORDINATOR, 0, self.machine.gauges(), {})
        return {(one.metric.name.removeprefix("kittiwake_"), *one.labels): one.value for one in series}


@pytest.fixture
def cluster():
    return Cluster()


def slowed(limit, publishers=10):
    return {f"slowed_ms:{limit}": 4000, "slowed_publishers": publishers}


@pytest.mark.parametrize(("limit", "named"), [("process", "the CPU time"), ("disk", "the disk or store")])
def test_a_warning_becomes_a_fault_that_fails_no_probe_and_does_not_flap(cluster, limit, named):
    text = f"publishers have been slowed for 4 s; the limit is {named} of connection_point 1"
    assert cluster.report(9, {SECOND: slowed(limit)}) == ([], [text])
    assert cluster.report(2, {SECOND: slowed(limit)}) == ([text], [])
    assert not broker_faults(cluster.machine.status(), {})
    for _ in range(3):
        assert cluster.report(12, {}) == cluster.report(1, {SECOND: slowed(limit)}) == ([text], [])
    assert cluster.report(16, {}) == ([], [])
    began, ended = cluster.log
    assert began.startswith(text)
    assert ended.startswith("publishers are no longer slowed")


def test_a_few_flooding_clients_stay_a_warning_even_if_others_join_briefly(cluster):
    cluster.report(30, {FIRST: slowed("process", 9)})
    assert not cluster.report(2, {FIRST: slowed("process", 500)})[0]


def test_a_subscriber_explains_the_other_connection_points_and_stays_a_warning(cluster):
    faults, (warning,) = cluster.report(30, {FIRST: slowed("elsewhere"), SECOND: slowed("subscriber:a:{b}\n")})
    assert not faults
    assert "the subscriber 'a:{b}\\n'" in warning
    metrics = cluster.metrics()
    assert [metrics["slowed_by", limit] for limit in ("process", "disk", "subscriber")] == [0, 0, 1]
    assert metrics["slowed_publishers",] == 20


def test_a_full_publish_pool_is_named_and_hides_no_other_limit(cluster):
    faults, (warning,) = cluster.report(30, {SECOND: slowed("pool", 300)})
    assert not faults
    assert warning.endswith("the memory for large messages at connection_point 1")
    assert "flow.publish_pool_bytes" in cluster.log[0]
    assert cluster.metrics()["slowed_by", "pool"] == 1
    (fault,), _ = cluster.report(12, {FIRST: slowed("elsewhere"), SECOND: slowed("pool", 300)})
    assert "the CPU time" in fault


def test_a_small_window_is_named_with_its_round_trip_and_blames_neither_the_cpu_nor_a_policy(cluster):
    narrow = slowed("window:a:b") | {"slowing_window:a:b": 20, "slowing_round_trip_us:a:b": 12_340}
    faults, (warning,) = cluster.report(30, {FIRST: slowed("elsewhere"), SECOND: narrow})
    assert not faults
    assert warning.endswith("the window of the subscriber 'a:b' (20 messages per round trip of 12.3 ms)")
    (logged,) = cluster.log
    assert "Receive Maximum" in logged
    assert "block" not in logged
    assert [cluster.metrics()["slowed_by", limit] for limit in ("process", "disk", "subscriber")] == [0, 0, 1]


def test_the_publishers_of_all_connection_points_add_up(cluster):
    (fault,), warnings = cluster.report(11, {FIRST: slowed("elsewhere", 5), SECOND: slowed("disk", 5)})
    assert fault.endswith("store of connection_point 1")
    assert not warnings


@pytest.mark.parametrize(
    ("others", "named"),
    [
        ({}, "the CPU time of a process of the cluster"),
        ({Peer(MATCHER, 0): {"waiting_ms": 900, "waiting_ms:input": 900}}, "the CPU time of matcher 0"),
        ({Peer(EXIT_POINT, 0): {"waiting_ms": 900, "waiting_ms:output": 900}}, "the disk or store of exit_point 0"),
    ],
)
def test_an_unnamed_limit_is_where_messages_wait(cluster, others, named):
    (fault,), _ = cluster.report(11, {FIRST: slowed("elsewhere")} | others)
    assert fault.endswith(named)


@pytest.mark.parametrize("other", [{"waiting_ms": 12_000, "waiting_ms:sessions": 12_000}, {"disk_full": 1}])
def test_another_fault_of_the_same_cause_is_not_duplicated(cluster, other):
    (fault,), (warning,) = cluster.report(20, {FIRST: slowed("disk") | other})
    assert "slowed" in warning
    assert "slowed" not in fault


@pytest.mark.parametrize(
    ("gauges", "caveat"),
    [
        ({"socket_wait_us": 5000}, ""),
        ({"socket_wait_us": 1_200_000}, "backlogs first wait 1.2 s in their sockets"),
        (slowed("disk"), "publishers are slowed, and wait first"),
    ],
)
def test_no_screen_shows_the_latency_without_the_wait_that_it_omits(cluster, gauges, caveat):
    cluster.report(1, {SECOND: gauges})
    status, wait_us = cluster.machine.status(), gauges.get("socket_wait_us", 0)
    lines = screen(TopView(datetime(2026, 1, 1), status), 120, 50, color=False)
    assert [line.partition(": ")[2] for line in lines if line.startswith("not in the")] == [caveat] * bool(caveat)
    assert cluster_screen(status, None, [], 0)["latency_caveat"] == caveat
    assert cluster.metrics()["socket_wait_seconds",] == wait_us / 1e6
    assert cluster.machine.observed().slices[SECOND].socket_wait_us == wait_us
