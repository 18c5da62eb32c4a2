"""The coordinator on several machines: placement, silent machines, spares and rebalancing."""

from collections import Counter
from itertools import takewhile

import pytest

from cluster.config import RaySettings
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.stored_state import decode_state
from cluster.messages import (
    CONNECTION_POINT,
    MATCHER,
    Kill,
    Peer,
    Recover,
    Send,
    Spawn,
    SpawnFailed,
    Stop,
    Tick,
    Witnesses,
)
from tests.support.cluster.barriers import keep_barriers_coming
from tests.support.cluster.coordinator import Control
from tests.unit.coordinator.machines_support import Site

CP0 = Peer(CONNECTION_POINT, 0)


def test_layers_spread_over_the_machines_and_avoid_the_head():
    site = Site(connection_points=3, matchers=3)
    assert sorted(site.of(CONNECTION_POINT)) == sorted(site.of(MATCHER)) == list("abc")
    assert sorted(len(site.on(name)) for name in "abc") == [2, 3, 3]
    status = site.machine.status()
    assert {row["host"] for row in status["members"]} == {"ip-a", "ip-b", "ip-c"}
    assert [row["slices"] for row in status["machines"] if row["node"] == "head"] == [[]]


def test_the_copies_of_a_partition_are_on_different_machines_also_after_replace():
    site = Site("ab", matcher_copies=2)
    for slot in (None, 0, 3, 1):
        if slot is not None:
            site.ask("scale", replace=[[MATCHER, slot]])
            site.settle()
        rows = [row for row in site.machine.status()["members"] if row["layer"] == MATCHER]
        assert len({(row["partition"], row["host"]) for row in rows}) == len(rows) == 4


def test_pack_keeps_the_slices_together():
    assert len(set(Site(ray=RaySettings(placement="pack")).nodes.values())) == 1


@pytest.mark.parametrize("why", ["full", "draining", "quiet"])
def test_a_new_slice_avoids_a_machine_that_cannot_take_it(why):
    site = Site("ab", store=False)
    site.names.append("c")
    site.pass_ms(50)
    if why == "draining":
        site.machine._shared.stored.draining = ["c"]
    else:
        (site.full if why == "full" else site.cut).add("c")
    site.pass_ms(1100)
    site.ask("scale", matchers=3)
    assert site.nodes[Peer(MATCHER, 2)] != "c"


@pytest.mark.parametrize("store", [True, False])
def test_all_slices_of_a_silent_machine_die_at_once_and_start_elsewhere(store):
    site = Site(store=store)
    lost = site.on("b")
    site.cut.add("b")
    site.pass_ms(2400)
    assert not site.taken(Kill)
    site.pass_ms(150)
    assert [one.peer for one in site.taken(Kill)] == lost
    site.settle()
    status = site.machine.status()
    assert (status["recovered"], status["state"], site.on("b")) == (1, "serving", [])
    assert site.states() == {"head": "up", "a": "up", "b": "silent", "c": "up"}
    assert sorted(site.of(CONNECTION_POINT)) == ["a", "c"]


def test_a_hung_slice_on_a_machine_that_answers_dies_alone():
    site = Site(store=False)
    for _ in range(40):
        site.report()
        site.silent = {CP0}
        Control.pass_ms(site, 50)
    assert [one.peer for one in site.taken(Kill)] == [CP0]


def test_a_crashed_connection_point_stays_on_its_machine():
    site = Site(store=False)
    home = site.nodes[CP0]
    site.spares.update(set("abc") - {home})
    site.report()
    site.die(CP0)
    assert site.nodes[CP0] == home


def test_a_stall_of_the_coordinator_kills_nobody():
    site = Site()
    site.now_ms += 60_000
    site.feed(Tick(site.now_ms))
    site.pass_ms(3000)
    assert not site.taken(Kill)


def test_a_coordinator_that_is_cut_off_kills_nobody_and_waits_for_late_heartbeats():
    site = Site(store=False)
    site.cut = {"head", "b", "c"}
    site.pass_ms(6000)
    site.cut = {"c"}
    for _ in range(40):  # the probes are answered, but TCP has not yet resent the heartbeats
        site.report()
        site.silent = {*site.on("b"), *site.on("c")}
        Control.pass_ms(site, 50)
    site.cut = set()
    site.pass_ms(3000)
    assert not site.taken(Kill)


@pytest.mark.parametrize("fault", ["cut", "refusing"])
def test_a_start_on_a_machine_that_goes_down_is_tried_elsewhere(fault):
    site = Site("ab")
    site.names.append("c")
    site.pass_ms(50)
    number = site.ask("scale", matchers=3)["operation"]
    (first,) = site.taken(Spawn)
    assert first.node == "c"
    getattr(site, fault).add("c")
    site.pass_ms(2600)
    assert Stop(first.peer, first.incarnation) in site.said
    site.settle()
    assert site.machine.operation(number).state == "done"
    assert site.on("c") == []


def test_a_failed_start_is_retried_on_another_machine():
    site = Site()
    matcher = Peer(MATCHER, 0)
    site.die(matcher)
    first = site.nodes[matcher]
    site.pending = [one for one in site.pending if one.peer != matcher]
    site.feed(SpawnFailed(matcher, site.running.pop(matcher), "no such directory"))
    site.run_ms(1000)
    assert site.machine.calm
    assert site.nodes[matcher] != first


def test_a_start_waits_until_a_machine_is_usable():
    site = Site("a")
    site.machine._shared.stored.draining = ["a"]
    site.ask("scale", connection_points=3)
    site.run_ms(1000)
    assert not site.taken(Spawn)
    site.names.append("b")
    site.run_ms(250)
    assert Peer(CONNECTION_POINT, 2) in site.on("b")


@pytest.mark.parametrize("lost", "bcd")
@pytest.mark.parametrize("matchers", [1, 4, 9])
def test_the_spares_cover_the_loss_of_any_machine(lost, matchers):
    site = Site("abcd", matchers=matchers)
    site.spares.update(site.machine.spares_wanted())
    site.cut.add(lost)
    site.pass_ms(2600)
    started = Counter(one.node for one in site.taken(Spawn))
    assert started
    assert started <= site.spares
    assert lost not in site.machine.spares_wanted()


@pytest.mark.parametrize("full", ["", "b"])
def test_the_spares_for_expected_workers_wait_where_those_workers_start(monkeypatch, full):
    site = Site(connection_points=1, matchers=1)
    site.full.update(full)
    site.report()
    monkeypatch.setattr(Coordinator, "workers_expected", 4)
    expected = site.machine.spares_expected()
    site.spares.update(expected)
    site.report()
    assert site.machine.spares_expected() == expected
    site.ask("scale", workers=5)
    site.settle()
    assert Counter(site.of(CONNECTION_POINT)[1:]) == expected


def test_without_a_store_only_the_configured_spares_run():
    assert Site(store=False, ray=RaySettings(spares=2)).machine.spares_wanted() == {"a": 1, "b": 1, "c": 0}


@pytest.mark.parametrize("store", [True, False])
def test_with_a_store_a_machine_that_returns_gets_its_share_once_the_cluster_is_calm(store):
    site = Site(connection_points=3, matchers=3, store=store)
    site.cut.add("b")
    site.run_ms(4000)
    site.cut.clear()
    site.run_ms(4500)
    assert site.on("b") == []
    site.run_ms(6000)
    assert [peer.layer for peer in site.on("b")] == ([CONNECTION_POINT, MATCHER] if store else [])
    site.take()
    site.run_ms(7000)
    assert not site.taken(Spawn)


def test_a_rebooted_machine_is_listed_once_although_ray_still_lists_its_former_node():
    site = Site()
    site.cut.add("b")
    site.run_ms(3000)
    site.names.append("b2")
    site.run_ms(250)
    assert site.states() == {"head": "up", "a": "up", "b2": "up", "c": "up"}


def test_connection_points_do_not_wait_for_a_silent_machine_when_the_store_is_away():
    site = Site()
    site.cut.add("b")
    site.run_ms(3000)
    lists = {one.peer: one.message.addresses for one in site.taken(Send) if isinstance(one.message, Witnesses)}
    assert list(lists.values()) == [[("ip-a", 1), ("ip-c", 1)]] * 2


@pytest.mark.parametrize("is_silent", [True, False])
def test_subscriptions_wait_for_the_fence_only_of_a_connection_point_that_may_still_run(is_silent):
    site = Site()
    if is_silent:
        site.cut.add("b")
        site.pass_ms(2550)
    else:
        site.die(CP0)
    site.settle()
    sent = [one.message for one in site.taken(Send) if one.peer == CP0]
    before = takewhile(lambda one: not isinstance(one, Recover), sent)
    assert max(getattr(one, "unfenced_ms", 0) for one in (None, *before)) == 1500 * is_silent


def test_a_successor_replaces_the_slices_on_its_predecessors_machine_after_a_short_wait():
    site = Site()
    lost = site.on("b")
    site.cut.add("b")
    site.machine = Coordinator(site.config, decode_state(site._memory), now_ms=site.now_ms)
    site.report()
    site.machine.machines.presume_silent("b")
    Control.start(site)
    for peer in site.running.keys() - site.silent:
        site.join(peer)
    site.pass_ms(1100)
    assert [one.peer for one in site.taken(Spawn)] == lost
    assert site.on("b") == []


@pytest.mark.full
def test_barriers_prevent_neither_the_use_of_a_new_machine_nor_a_drain(monkeypatch):
    site = Site("ab")
    keep_barriers_coming(monkeypatch)
    site.names.append("c")
    site.run_ms(10_000)
    assert site.on("c")
    site.pass_ms(50)
    site.ask("drain", action="start", node="a")
    site.run_ms(2_000)
    site.pass_ms(50)
    assert (site.on("a"), site.machine.calm, site.machine.drains.must_hand_over) == ([], False, True)
