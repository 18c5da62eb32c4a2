"""A cluster of three machines without a shared directory loses machines, and nothing that it has acknowledged."""

import json
import os
import subprocess
import sys

import pytest

from bench.machines.clients import republication_recorder
from bench.machines.faults import PARTIAL, PARTIAL_PLANS
from bench.machines.ledger import Alarms, Ledger, Sent
from bench.machines.observer import count_recoveries, emptied_machines
from tests.support.manual import ROOT
from tests.support.outside import needs_programs

SINGLE = ("cut:coordinator", "cut:head", "drain:node1", "objects", "store", "failover", "flap:node1")
DOUBLE = ("wipe-with-store:node3", "wipe-with-head:node2", "wipe-two:coordinator")


def benchmark(plan, *options):
    needs_programs("initdb", "redis-server", "haproxy", "weed", "tcpdump", "ip", "nft")
    if subprocess.run(["unshare", "--net", "--pid", "--fork", "true"], capture_output=True).returncode or os.geteuid():
        pytest.skip("run the tests as root, which may create namespaces")
    command = [sys.executable, "-m", "bench.machines", "--json", "--hold=0", *options]
    # The repair of a double fault restarts most processes, which takes minutes on a busy host.
    command += ["--timeout=300", f"--plan={','.join(plan)}"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=600 + 120 * len(plan))
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    return json.loads(done.stdout)


@pytest.mark.live
@pytest.mark.slow
def test_nothing_is_lost_in_an_upgrade():
    plan = ["replace", "restart"]
    results = benchmark(plan, "--upgrade", "--sessions=200", "--devices=84")
    assert [row["step"] for row in results["upgrades"]] == plan
    assert (results["acknowledged"] > 0, results["lost"], results["fleet_faults"]) == (True, 0, {})
    assert results["wills"] == 0


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("plan", [("lose:coordinator",), SINGLE + DOUBLE], ids=["one fault", "each fault"])
def test_nothing_is_lost_with_a_machine(plan):
    check_nothing_is_lost(benchmark(plan), plan)


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize("name", PARTIAL_PLANS)
def test_nothing_is_lost_in_partial_faults(name):
    plan = PARTIAL_PLANS[name].split(",")
    results = benchmark(plan, "--hold=10", "--patience=300")
    check_nothing_is_lost(results, plan)
    assert set(PARTIAL) <= {step.partition(":")[0] for one in PARTIAL_PLANS.values() for step in one.split(",")}
    assert results["false_alarms"] == 0
    for row in [row for row in results["faults"] if row["fault"] in PARTIAL]:
        assert row["dropped"] > 0 or row["fault"] == "reload-cut", row
        assert row["served_s"] is not None, row
        assert row["healthy_s"] is not None, row
        assert row["alarm_late_s"] is not None, row
        if PARTIAL[row["fault"]].follows_reload:
            assert row["connections"] > 0, row
            assert row["left_s"] is not None, row


def check_nothing_is_lost(results, plan):
    assert len(results["faults"]) == len(plan)
    assert results["acknowledged"] > 0
    assert (results["lost"], results["duplicated"], results["out_of_order"]) == (0, 0, 0)
    assert results["missing"] == {"offline_session": 0, "retained": 0, "output": 0}
    between, control = results["capture"]["between_machines"], results["capture"]["to_postgresql"]
    assert (between["bytes"] > 0, between["readings"], control["readings"] > 0) == (True, 0, True)


def test_the_ledger_counts_each_kind_of_wrong_delivery(monkeypatch):
    ledger = Ledger(["device"], ["lab"])
    ledger.sent["device"].acknowledged = 6
    ledger.sent["device"].resent.add(4)
    deliveries = [(0, False), (2, False), (1, False), (2, False), (2, True), (4, False), (4, False), (5, False)]
    with monkeypatch.context() as patch:
        patch.setattr("bench.machines.ledger.time", type("Clock", (), {"monotonic": iter([1, 2, 3, 7, 8]).__next__}))
        for delivery in deliveries:
            ledger.streams["lab", "device"].add(*delivery)
    counts = ledger.count({"device": 0}, ledger.mark())
    assert counts == {"lost": 1, "duplicated": 1, "redelivered": 2, "out_of_order": 1}
    assert (ledger.pause_s(0, 9), ledger.pause_s(7.5, 20)) == (4, 12)
    assert [ledger.served_s(*period) for period in ((0, 4), (1, 9), (1, 20))] == [0, 6, None]


def test_an_alarm_counts_once_and_has_arrived_when_every_subscriber_has_it(monkeypatch):
    alarms = Alarms(["a", "b"])
    with monkeypatch.context() as patch:
        patch.setattr("bench.machines.ledger.time", type("Clock", (), {"monotonic": iter(range(1, 9)).__next__}))
        for delivery in (("a", "live", 10), ("a", "live", 10), ("a", "live", 20), ("b", "live", 10), ("a", "dead", 30)):
            alarms.add(*delivery)
        assert alarms.arrival("dead") is None
        alarms.add("b", "dead", 30)
    assert alarms.arrival("dead") == 6
    assert [alarms.count({"live"}, *period) for period in ((0, 9), (2, 9), (5, 9))] == [2, 1, 0]


def test_evictions_and_recoveries_are_counted_across_coordinators():
    def status(coordinator, recovered, *places):
        members = [{"layer": "matcher", "slot": slot} | place for slot, place in enumerate(places)]
        return {"coordinator": {"host": coordinator, "pid": 7}, "recovered": recovered, "members": members}

    a, b, new_a, new_b = ({"host": host, "incarnation": number} for number in (1, 2) for host in "ab")
    statuses = [status("a", 4, a, a, b), status("a", 5, a, new_a, b), status("b", 0, a, {}, {})]
    assert (emptied_machines(statuses), count_recoveries(statuses)) == (set(), 1)
    statuses.append(status("b", 2, a, new_a, new_b))
    assert (emptied_machines(statuses), count_recoveries(statuses)) == ({"b"}, 3)


def test_only_a_publication_after_its_own_release_counts_as_sent_twice():
    record = republication_recorder(sent := Sent())
    for packets in ("PUBLISH PUBLISH PUBREL PUBREL", "PUBLISH PUBREL PUBLISH PUBREL", "PUBLISH PUBREL"):
        for packet in packets.split():
            record(None, None, 0, f"Sending {packet} (...)")
        sent.acknowledged += 1
    assert sent.resent == {1}
