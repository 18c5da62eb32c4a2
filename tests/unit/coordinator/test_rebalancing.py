"""The coordinator and the connection points' `Shedding` even out modelled clients, whose moves are instantaneous."""

import asyncio
import contextlib
import itertools
import random
from types import SimpleNamespace

import msgspec
import pytest
from click.testing import CliRunner

from actors.tools.commands import rebalance
from cluster import admin
from cluster.config import Config, Layers, RebalancingSettings
from cluster.connection_point.migration import shedding
from cluster.connection_point.migration.client_moves import RESUMES, UNNOTICED
from cluster.connection_point.state.records import NO_OUTBOX, Session
from cluster.connection_point.state.table import ClientTable
from cluster.coordinator import rebalancing
from cluster.messages import (
    CONNECTION_POINT,
    MATCHER,
    ClientsMoved,
    Heartbeat,
    Join,
    Log,
    OperatorRequest,
    Peer,
    Report,
    Tick,
)
from cluster.messages.rebalancing import MeasureLoad, RebalancingMessage, ShedClients
from cluster.metrics.load import DRAINING
from cluster.rules.parser import parse_key
from cluster.testing import LocalCluster
from tests.support.cluster.barriers import keep_barriers_coming
from tests.support.cluster.coordinator import Control
from tests.support.conversation import simulated

STEP_MS = 250


class Point:
    """A connection point with a real `Shedding`. It also stands in for `ClientMoves`."""

    is_busy = False

    def __init__(self, model, slot):
        self.slot = slot
        self.model, self.table, self.out, self.gauges, self.useful_us = model, ClientTable(), [], {}, 0
        self.shedding = shedding.Shedding(model, self.table, self.out, self)

    @property
    def demand(self):
        return sum(self.model.rates[key] for key in self.table.sessions)

    def disruption(self, session, _slot):
        return self.model.disruptions[session.key]

    def announce(self, _slot, _addresses):
        pass

    def is_unpassable_subscriber(self, session):
        return self.model.disruptions[session.key] is None

    def move(self, sessions, slot, _address):
        self.model.moved += [one.key for one in sessions]
        is_beside = self.model.hosts[slot] == self.model.hosts[self.model.points.index(self)]
        for one in sessions if is_beside and not self.model.has_affinity else ():
            self.model.points[slot].table.sessions[one.key] = self.table.sessions.pop(one.key)


class Model(Control):
    """Each connection point carries `capacity` messages a second, and slows all its clients alike beyond that.

    `hosts` has a letter for each slot. A client that should change its host comes back.
    """

    is_busy = False  # as the connection points' `Clock`

    def __init__(self, size=2, capacity=1e9, hosts=10 * "a", **settings):
        self.hosts = hosts
        self.points = [Point(self, slot) for slot in range(10)]
        self.rates, self.disruptions, self.moved, self.subscribers = [], [], [], set()
        self.capacity, self.has_affinity, self._ids = capacity, False, itertools.count()
        super().__init__(Config(layers=Layers(connection_points=size), rebalancing=RebalancingSettings(**settings)))
        self.serve()

    def join(self, peer):
        return self.say(peer, Join(self.running[peer], self.hosts[peer.slot], 4000 + peer.slot, "door", 99))

    def add(self, count, rate=0.0, slot=0, disruption=UNNOTICED, *, is_mqtt=True):
        keys = range(len(self.rates), len(self.rates) + count)
        self.rates += count * [rate]
        self.disruptions += count * [disruption]
        for key in keys:
            session = self.points[slot].table.sessions[key] = Session(key, f"d{key}", key, 1, None, NO_OUTBOX)
            session.publications.is_mqtt = is_mqtt
        return keys

    def add_subscribers(self, *arguments, **options):
        keys = self.add(*arguments, **options)
        self.subscribers.update(keys)
        return keys

    def _answers(self, peer, message):
        if isinstance(message, RebalancingMessage):
            self.points[peer.slot].shedding.handle(message)
        return super()._answers(peer, message)

    def run(self, seconds):
        for _ in range(0, round(1000 * seconds), STEP_MS):
            self.now_ms += STEP_MS
            for peer in list(self.running):
                self.say(peer, Heartbeat(self.points[peer.slot].gauges))
                if peer.layer == CONNECTION_POINT:
                    self._work(peer, self.points[peer.slot])
            self.feed(Tick(self.now_ms))
            while self.answer():
                pass

    def _work(self, peer, point):
        busy = point.demand / self.capacity
        for key, session in point.table.sessions.items() if busy else ():
            messages = self.rates[key] * STEP_MS / 1000 / max(busy, 1)
            if key in self.subscribers:
                session.traffic.durable_sent += messages
            else:
                session.traffic.published += messages
        point.useful_us += round(1000 * STEP_MS * min(busy, 1))
        self.say(peer, Report(self.now_ms, {"useful_us": point.useful_us}, {}, [], None))
        point.shedding.tick()
        while point.out:
            self.say(peer, point.out.pop().message)

    def command(self, name, **arguments):
        answer, instructions = self.machine.ask(OperatorRequest(name, msgspec.json.encode(arguments)))
        self._sort(instructions)
        return answer.error or msgspec.json.decode(answer.document)

    def rebalance(self, **arguments):
        arguments["id"] = str(next(self._ids))
        for _ in range(100):
            if (result := self.command("rebalance", **arguments))["state"] != "running":
                return result
            self.run(1)
        raise AssertionError(result)

    def counts(self):
        return [len(one.table.sessions) for one in self.points if one.table.sessions]

    def counts_of(self, keys):
        return [len(one.table.sessions.keys() & keys) for one in self.points if one.table.sessions]


@pytest.fixture
def _watched(monkeypatch):
    """The modelled clients do not log in at the coordinator."""
    monkeypatch.setattr(rebalancing, "CLIENTS_MIN", 0)


@pytest.mark.full
@pytest.mark.usefixtures("_watched")
def test_idle_devices_spread_after_growth_at_the_configured_pace():
    model = Model(1)
    model.add(4100)
    model.command("scale", connection_points=3)
    model.run(1)
    assert model.machine.observed().rebalancing
    for _ in range(18):
        before = len(model.moved)
        model.run(1)
        assert len(model.moved) - before <= 1000 + rebalancing.BATCH_MAX
    assert sorted(model.counts()) == [1366, 1367, 1367]
    assert len(set(model.moved)) == len(model.moved)
    assert not model.machine.observed().rebalancing


@pytest.mark.usefixtures("_watched")
def test_the_members_of_a_shared_subscription_spread():
    model = Model(3)
    for slot in range(3):
        model.add(60, 4, slot)
    model.run(15)
    members = model.add(6, rate=sum(model.rates) / 6)
    model.run(90)
    assert all(one.table.sessions.keys() & members for one in model.points[:3])
    assert max(one.demand for one in model.points) <= rebalancing.EVEN * sum(model.rates) / 3


def test_a_saturated_donor_is_relieved_until_the_demand_is_even():
    model = Model(2, capacity=1000)
    model.add(48, 40)
    model.add(22, 40, slot=1)
    model.command("scale", connection_points=4)
    model.run(30)
    assert max(one.demand for one in model.points) <= 1.1 * 700
    moved = len(model.moved)
    model.run(25)
    assert len(model.moved) == moved


@pytest.mark.parametrize(("late", "intervals"), [(0, 1), (60, 2)])
def test_a_saturated_cluster_is_measured_anew_after_growth_only_for_new_clients(monkeypatch, late, intervals):
    model = Model(1, capacity=1000)
    model.add(120 - late, 25, disruption=RESUMES)
    model.run(8)
    model.add(late, 25, disruption=RESUMES)
    keep_draining(model, monkeypatch)
    model.machine._demand.is_saturated = True
    # The new connection points are busy with their start, which is no sign that they have their share.
    monkeypatch.setattr(model.machine._demand, "load_since", lambda *_: 1.0)
    model.command("scale", connection_points=4)
    model.run(intervals * (rebalancing.RUN_INTERVAL_MS / 1000 + 0.5))
    assert model.counts() == [30, 30, 30, 30]


def test_the_tenth_connection_point_is_filled_too():
    model = Model(10)
    for slot in range(9):
        model.add(20, slot=slot)
    model.rebalance()
    assert model.counts() == 10 * [18]


def test_a_few_chance_messages_during_a_request_move_nothing():
    model = Model()
    model.add(10, 6)
    model.add(10, 3, slot=1)
    model.command("rebalance", id="a")
    model.run(3)
    model.rates[:10] = 10 * [3]
    assert (model.rebalance()["state"], model.moved) == ("even", [])


@pytest.mark.full
@simulated
async def test_real_conditions_and_sdk_clients_move_and_miss_nothing():
    async with LocalCluster() as cluster, contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(cluster.connect(f"c{number}")) for number in range(8)]
        for number in range(4):
            await clients[0].define(f"high{number}", "exists n then when n < 0 per all")
        subscriptions = [await one.subscribe("exists n") for one in clients[1:]]
        await cluster.admin.scale(connection_points=2)
        rebalanced, sent = asyncio.create_task(cluster.admin.rebalance()), 0
        while not rebalanced.done():
            await clients[0].publish({"n": sent})
            await asyncio.sleep(0.05)
            sent += 1
        assert rebalanced.result()["state"] == "even"
        moved = [one["client_id"] for one in (await cluster.admin.clients())["clients"] if one["connection_point"]]
        assert len(moved) == rebalanced.result()["moved"]
        assert {one.startswith("condition/") for one in moved} == {True, False}
        for one in subscriptions:
            assert [(await anext(one)).attributes["n"] for _ in range(sent)] == list(range(sent))


def test_every_kind_of_client_spreads():
    model = Model()
    kinds = model.add(6, 100), model.add(20, 10), model.add(40)
    assert model.rebalance()["state"] == "even"
    assert [len(set(model.moved) & set(kind)) for kind in kinds] == [3, 10, 20]


@pytest.mark.usefixtures("_watched")
@pytest.mark.parametrize(("capacity", "is_moved"), [(3000, False), (1000, True)])
def test_a_quiet_cluster_disconnects_no_device_for_an_uneven_load(capacity, is_moved):
    model = Model(capacity=capacity)
    model.add(110, rate=4, disruption=RESUMES)
    model.add(90, rate=2, slot=1, disruption=RESUMES)
    model.run(60)
    assert bool(model.moved) == is_moved
    assert model.rebalance()["state"] == "even"
    assert model.moved


def test_a_lasting_imbalance_is_corrected_but_a_burst_is_not():
    model = Model(capacity=1000)
    model.add(10, 60)
    model.add(10, 60, slot=1)
    for rate, seconds in ((10, 6), (60, 20), (10, 25)):
        assert not model.moved
        model.rates[10:] = 10 * [rate]
        model.run(seconds)
    assert model.counts() == [6, 14]


@pytest.mark.parametrize(("capacity", "automatic"), [(1e9, True), (100, False)])
def test_a_small_load_or_the_setting_leaves_it_to_the_operator(capacity, automatic):
    model = Model(1, capacity, automatic=automatic)
    model.add(10, 10)
    model.command("scale", connection_points=2)
    model.run(25)
    assert not model.sent(MeasureLoad)
    assert model.rebalance(plan=True)["moves"] == [{"from": 0, "to": 1, "clients": 5}]
    model.run(5)
    assert not model.moved
    assert model.rebalance()["moved"] == 5


def test_nothing_moves_because_of_one_hot_client_but_the_others_are_evened_out():
    model = Model(3)
    model.add(1, 5000)
    for slot in range(3):
        model.add(10, 10, slot)
    assert model.rebalance()["reason"] == "one client causes most of the load of connection_point 0"
    assert not model.moved
    model.add(20, 10, slot=1)
    model.rebalance()
    assert model.counts() == [11, 20, 20]


@pytest.mark.usefixtures("_watched")
@pytest.mark.parametrize(("size", "after"), [(1, [31, 30]), (1, [21, 20, 20]), (2, [41, 41, 40])])
def test_the_clients_beside_a_hot_one_fill_a_new_connection_point(size, after):
    model = Model(size)
    for slot in range(size):
        model.add(1, 50, slot)
        model.add(60, slot=slot)
    model.command("scale", connection_points=len(after))
    model.run(60)
    assert model.counts() == after
    assert [model.rates[key] for key in model.moved] == sum(after[size:]) * [0]
    assert "one client" in model.rebalance()["reason"]


def test_a_hot_client_is_named_if_the_clients_beside_it_must_not_move():
    model = Model()
    model.add(1, 50)
    model.add(60, disruption=None)
    assert "one client" in model.rebalance()["reason"]
    assert not model.moved


def test_the_clients_beside_a_hot_one_stop_trying_a_machine_that_they_cannot_reach():
    model = Model(hosts="ab")
    model.add(1, 50)
    model.add(60)
    assert (model.rebalance()["state"], len(model.moved)) == ("uneven", 30)


@pytest.mark.parametrize(("before", "after"), [([2, 1], [2, 1]), ([3, 1, 1], [2, 2, 1]), ([3, 0, 0], [1, 1, 1])])
def test_a_large_client_moves_only_if_that_lowers_the_peak(before, after):
    model = Model(len(before))
    for slot, count in enumerate(before):
        model.add(count, 1000, slot)
    model.rebalance()
    assert model.counts() == after
    assert len(model.moved) == before[0] - after[0]


def test_the_least_disruption_comes_first():
    model = Model()
    fixed, _, unnoticed = model.add(8, 10, disruption=None), model.add(8, 10, disruption=RESUMES), model.add(8, 10)
    assert model.rebalance(plan=True)["reconnects"] == 4
    assert model.rebalance()["moved"] == 12
    assert model.moved[:8] == list(unnoticed)
    assert not set(model.moved) & set(fixed)


def test_each_machine_is_levelled_although_no_client_can_change_machines():
    model = Model(4, hosts="abab")
    model.add(40, 10)
    model.add(8, 10, slot=1)
    assert "between machines" in model.rebalance()["reason"]
    assert model.counts() == [20, 4, 20, 4]


def test_no_client_changes_machines_while_their_means_are_even():
    model = Model(4, hosts="abba")
    model.add(20, 10)
    model.add(20, 10, slot=1)
    assert [(one["from"], one["to"]) for one in model.rebalance(plan=True)["moves"]] == [(0, 3), (1, 2)]


def test_fixed_clients_are_named_and_leave_no_other_connection_point_idle():
    model = Model(3)
    model.add(40, 10, disruption=None)
    model.add(16, 10, slot=1)
    assert "clean sessions over TLS" in model.rebalance()["reason"]
    assert model.counts() == [40, 8, 8]


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("clients", "load", "slot", "automatic", "is_replaced"),
    [
        (10, 900, 0, True, True),
        (10, 600, 0, True, False),
        (1, 900, 0, True, False),
        (10, 900, 1, True, False),
        (10, 900, 0, False, False),
    ],
    ids=["overloaded", "copes", "one client", "own port", "manual"],
)
def test_a_connection_point_that_fixed_clients_overload_is_replaced(clients, load, slot, automatic, is_replaced):
    model = Model(capacity=1000, automatic=automatic, disconnect_subscribers=True)
    model.add(clients, load / clients, slot, disruption=None)
    model.run(25)
    assert not model.command("transitions")["operations"]
    model.run(25)
    wanted = [one["wanted"][CONNECTION_POINT] for one in model.command("transitions")["operations"]]
    assert wanted == is_replaced * [[1, 2]]


def test_by_default_an_overloaded_connection_point_keeps_its_fixed_clients_and_says_so_once():
    model = Model(capacity=1000)
    model.add(10, 90, disruption=None)
    model.run(90)
    assert not model.command("transitions")["operations"]
    assert sum(isinstance(one, Log) and "clean sessions over TLS" in one.text for one in model.take()) == 1


def test_batched_messages_weigh_less():
    model = Model()
    model.add(4, 50)
    model.add(4, 1000, slot=1, is_mqtt=False)
    assert (model.rebalance()["state"], model.moved) == ("even", [])


@pytest.mark.parametrize(("is_part", "fold_bytes", "moved"), [(False, 0, 2), (True, 0, 0), (False, 1 << 40, 0)])
def test_rules_move_unless_they_are_divided_or_would_not_fit(is_part, fold_bytes, moved):
    model = Model()
    for key in model.add(4):
        model.points[0].table.sessions[key].rule_subscriptions[0] = SimpleNamespace(is_part=is_part)
    model.points[0].gauges = model.points[1].gauges = {"fold_bytes": fold_bytes}
    assert model.rebalance()["moved"] == moved


def test_the_command_shows_the_plan_the_progress_and_what_stays_uneven(monkeypatch):
    async def coordinator(request):
        model.run(STEP_MS / 1000)
        return model.machine.ask(request)[0]

    def kittiwake(*words):
        return CliRunner().invoke(rebalance.rebalance, words)

    monkeypatch.setattr(admin, "DRAIN_POLL_S", 0)
    monkeypatch.setattr(rebalance, "ask", lambda _, work: asyncio.run(work(admin.Admin(coordinator))))
    model = Model()
    model.add(10)
    assert kittiwake("--plan").stdout.splitlines()[1].split() == ["0", "10", "100%", "5", "to", "1"]
    done = kittiwake()
    assert (done.exit_code, done.stdout.splitlines()[-1]) == (0, "5 clients moved; the load is even")
    assert "0 clients moved, 5 to go" in done.stderr
    model.add(1, 1000)
    done = kittiwake("--json")
    assert (done.exit_code, msgspec.json.decode(done.stdout)["state"]) == (1, "uneven")
    assert kittiwake("--no-wait").stdout == "measuring the load\n"


def test_a_full_taker_gets_nothing():
    model = Model()
    model.add(10)
    model.points[0].gauges = {"durable_bytes": 1000}
    model.points[1].gauges = {"durable_bytes": model.config.durable.total_bytes}
    assert "raise durable.total_bytes" in model.rebalance()["reason"]
    assert not model.moved


@pytest.mark.full
@pytest.mark.usefixtures("_watched")
def test_moves_without_effect_are_tried_less_and_less():
    model = Model()
    model.add(10, disruption=RESUMES)
    model.has_affinity = True
    model.run(220)
    logged = [one.text.partition(";")[0] for one in model.said if isinstance(one, Log)]
    assert logged == [f"rebalancing pauses for {pause} s: the moves had no effect" for pause in (15, 60, 300)]
    assert len(model.moved) == 15
    assert not any("balancer" in one.text for one in model.said if isinstance(one, Log)), "there is only one machine"
    assert not model.machine.observed().rebalancing


def test_a_donor_that_never_moves_anything_ends_the_run():
    model = Model()
    model.add(10)
    model.points[0].is_busy = True
    assert model.rebalance()["reason"] == "no client has moved for 60 s"


def test_one_batch_serves_several_takers():
    model = Model(4)
    model.add(80)
    model.command("rebalance", id="a")
    while not model.moved:
        model.run(STEP_MS / 1000)
    assert model.counts() == [20, 20, 20, 20]


@pytest.mark.parametrize(("is_busy", "counts"), [(True, [1350, 84, 84, 82]), (False, [1350, 250])])
def test_only_a_busy_donor_divides_a_batch_among_all_takers(is_busy, counts):
    model = Model(4)
    model.is_busy = is_busy
    model.add(1600)
    model.command("rebalance", id="a")
    while not model.moved:
        model.run(STEP_MS / 1000)
    assert sorted(model.counts(), reverse=True) == counts


def test_an_operation_interrupts_the_moves():
    model = Model(clients_per_s=2)
    model.add(20)
    model.command("rebalance", id="a")
    model.run(5)
    assert 0 < len(model.moved) < 10
    model.silent.add(Peer(MATCHER, 1))
    model.command("scale", matchers=2)
    model.take()
    model.run(5)
    assert not model.sent(ShedClients)
    assert "waiting for an operation" in model.command("rebalance", id="a")["reason"]
    model.silent.clear()
    model.run(15)
    assert (model.command("rebalance", id="a")["state"], model.counts()) == ("even", [10, 10])


def test_a_barrier_is_hidden_from_the_autoscaler_and_the_history():
    model = Model()
    model.say(Peer(CONNECTION_POINT, 0), ClientsMoved(0))
    assert not model.machine.calm
    assert not model.machine.observed().changing
    model.run(1)
    assert model.command("transitions") == {"operations": []}


def test_barriers_do_not_prevent_a_run(monkeypatch):
    model = Model()
    keep_barriers_coming(monkeypatch)
    model.add(20)
    assert (model.rebalance()["state"], model.counts()) == ("even", [10, 10])


def test_many_sessions_are_measured_over_several_ticks(monkeypatch):
    monkeypatch.setattr(shedding, "PER_TICK", 4)
    model = Model()
    model.add(10)
    point = model.points[0]
    point.shedding.handle(MeasureLoad(1))
    assert sum(one.traffic.load_sample is not None for one in point.table.sessions.values()) == 4
    assert model.rebalance()["moved"] == 5


@pytest.mark.parametrize("size", [1, 2])
def test_an_empty_cluster_is_even_and_a_bad_request_is_refused(size):
    model = Model(size)
    assert model.rebalance()["state"] == "even"
    assert "$.plan" in model.command("rebalance", id="a", plan="yes")


def test_a_condition_that_has_yet_to_be_divided_does_not_cost_a_saturated_donor_its_clients(monkeypatch):
    model = Model(1, capacity=1000)
    model.add(120, 25, disruption=RESUMES)
    (key,) = model.add(1, 1500.0)
    session, rule = model.points[0].table.sessions[key], SimpleNamespace(parsed=SimpleNamespace(per=parse_key("topic")))
    session.client_id = "condition/hot"
    session.rule_subscriptions = {1: SimpleNamespace(is_part=False, running_rule=rule)}
    model.run(8)
    keep_draining(model, monkeypatch)
    model.machine._demand.is_saturated = True
    model.command("scale", connection_points=4)
    model.run(rebalancing.RUN_INTERVAL_MS / 1000 + 0.5)
    assert model.counts() == [31, 30, 30, 30]


@pytest.mark.usefixtures("_watched")
def test_a_condition_that_is_being_divided_does_not_cost_its_donor_the_clients():
    model = Model(1)
    model.add(200, 1.0)
    (part,) = model.add(1, 200.0)
    model.points[0].table.sessions[part].rule_subscriptions = {1: SimpleNamespace(is_part=True)}
    model.points[0].table.sessions[part].traffic.durable_sent = 1e9
    model.machine._rebalancing._is_dividing = lambda: True
    model.command("scale", connection_points=2)
    model.run(30)
    assert sorted(model.counts()) == [100, 101]


@pytest.mark.usefixtures("_watched")
def test_each_taker_gets_its_part_of_the_subscribers_and_gets_them_last():
    model = Model(1)
    model.add(800, 1.0, disruption=RESUMES)
    subscribers = model.add(16, 50.0, disruption=RESUMES)
    (of_alarms,) = model.add(1, 2.0, disruption=RESUMES)
    for key in (*subscribers, of_alarms):
        model.points[0].table.sessions[key].traffic.durable_sent = 1
    model.command("scale", connection_points=4)
    model.run(30)
    assert sorted(len(one.table.sessions.keys() & subscribers) for one in model.points[:4]) == [4, 4, 4, 4]
    assert set(model.moved[:-12]).isdisjoint(subscribers)
    assert of_alarms not in model.moved


@pytest.mark.usefixtures("_watched")
def test_in_an_overload_the_busy_subscribers_leave_first_and_that_of_the_alarms_stays():
    model = Model(1)
    keys = model.add(800, 1.0, disruption=RESUMES)
    subscribers, (of_alarms,) = model.add(16, 50.0, disruption=RESUMES), model.add(1, 2.0, disruption=RESUMES)
    for key in keys:
        model.points[0].table.sessions[key].connection = key
    for key in (*subscribers, of_alarms):
        model.points[0].table.sessions[key].traffic.durable_sent = 1
    model.points[0].shedding.unread = keys
    model.command("scale", connection_points=4)
    model.run(30)
    assert set(model.moved[:250]) & set(subscribers)
    assert set(model.moved[250:]).isdisjoint(subscribers)
    assert of_alarms not in model.moved


@pytest.mark.usefixtures("_watched")
def test_in_an_overload_the_devices_without_a_backlog_stay():
    model = Model(1)
    keys = model.add(200, 1.0, disruption=RESUMES)
    for key in keys:
        model.points[0].table.sessions[key].connection = key
    model.points[0].shedding.unread = keys[20:]
    model.command("scale", connection_points=2)
    model.run(30)
    assert len(model.moved) == 100
    assert set(model.moved).isdisjoint(keys[:20])


def add_filter_clients(model, rate):
    keys = model.add_subscribers(4, rate, is_mqtt=False)
    for key, count in zip(keys, (5000, 5000, 10_000, 25_000), strict=True):
        model.points[0].table.sessions[key].subscriptions = SimpleNamespace(held=range(count))
    return keys


@pytest.mark.usefixtures("_watched")
@pytest.mark.parametrize(
    ("count", "per_s", "disruption", "is_mqtt", "fewest", "most"),
    [(100, 2000, UNNOTICED, False, 12, 13), (2000, 7000, RESUMES, True, 247, 253)],
    ids=["gateways", "devices"],
)
def test_each_of_eight_workers_gets_its_part_of_each_kind(count, per_s, disruption, is_mqtt, fewest, most):
    model, rng = Model(1), random.Random(1)
    publishers = model.add(count, per_s / count, disruption=disruption, is_mqtt=is_mqtt)
    subscribers = model.add_subscribers(16, per_s / 16, disruption=RESUMES)
    staying = {*model.add(20, 0.1, disruption=RESUMES), *add_filter_clients(model, 10)}
    model.rates = [rate * rng.uniform(0.9, 1.1) for rate in model.rates]
    model.command("scale", connection_points=8)
    model.run(18)
    assert model.counts_of(subscribers) == 8 * [2]
    assert fewest <= min(model.counts_of(publishers)) <= max(model.counts_of(publishers)) <= most
    assert staying.isdisjoint(model.moved)


@pytest.mark.usefixtures("_watched")
def test_a_donor_that_keeps_busy_clients_with_many_subscriptions_keeps_fewer_others():
    model = Model(1)
    gateways = model.add(100, 14, is_mqtt=False)
    model.add_subscribers(16, 88, disruption=RESUMES)
    staying = add_filter_clients(model, 90)
    model.command("scale", connection_points=8)
    model.run(18)
    assert set(staying).isdisjoint(model.moved)
    kept, *given = model.counts_of(gateways)
    assert kept < 0.75 * max(given)


@pytest.mark.usefixtures("_watched")
def test_the_quiet_subscribers_of_alarms_stay_although_they_need_not_reconnect():
    model = Model(1)
    model.add(100, 50)
    busy, quiet = model.add_subscribers(16, 300), model.add_subscribers(4, 5)
    model.command("scale", connection_points=8)
    model.run(18)
    assert model.counts_of(busy) == 8 * [2]
    assert set(quiet).isdisjoint(model.moved)


@pytest.mark.usefixtures("_watched")
@pytest.mark.parametrize("count", [9, 12, 19, 20])
def test_the_donor_is_not_left_with_the_rounding_of_all_shares(count):
    model = Model(1)
    model.add(count, 100)
    model.command("scale", connection_points=8)
    model.run(4)
    assert (len(model.counts()), max(model.counts()) - min(model.counts())) == (8, 1)


def test_publishers_make_up_for_subscribers_that_cannot_be_divided_evenly():
    model = Model()
    subscribers, publishers = model.add_subscribers(3, 200), model.add(30, 10)
    assert model.rebalance()["state"] == "even"
    assert sorted(zip(model.counts_of(subscribers), model.counts_of(publishers), strict=True)) == [(1, 20), (2, 10)]


@pytest.mark.parametrize(("rate", "moved"), [(0, 0), (20_000, 2)])
def test_clients_with_very_many_subscriptions_move_only_for_a_load_that_nothing_else_evens_out(rate, moved):
    model = Model()
    add_filter_clients(model, rate)
    assert model.rebalance()["moved"] == moved


@pytest.mark.usefixtures("_watched")
def test_gateways_that_had_no_turn_during_the_measurement_spread_too():
    model = Model(1)
    subscribers = model.add_subscribers(16, 50, disruption=RESUMES)
    gateways = {*model.add(20, 40, is_mqtt=False), *model.add(80, is_mqtt=False)}
    model.command("scale", connection_points=8)
    model.run(4)
    assert model.counts_of(subscribers) == 8 * [2]
    assert set(model.counts_of(gateways)) == {12, 13}


def test_a_client_that_is_moving_counts_only_at_its_donor():
    model = Model()
    model.add(4)
    *_, arriving = model.add(5, slot=1)
    model.points[1].table.sessions[arriving].arrival = SimpleNamespace()
    assert [one["clients"] for one in model.rebalance()["connection_points"]] == [4, 4]


def keep_draining(model, monkeypatch):
    monkeypatch.setattr(model.machine._demand, "tick", lambda: None)
    model.machine._demand.saturation = DRAINING


def draining(monkeypatch, **options):
    """Return a model of four busy workers that have just been added, and drain a backlog."""
    keep_draining(model := Model(4, capacity=1000, **options), monkeypatch)
    return model


@pytest.mark.parametrize(("hosts", "counts"), [("aaaa", [2, 2, 2, 2]), ("aabb", [4, 2, 1, 1])])
def test_while_a_backlog_drains_only_one_machine_evens_out_its_subscribers(monkeypatch, hosts, counts):
    model = draining(monkeypatch, hosts=hosts)
    for slot, count in enumerate((4, 2, 1, 1)):
        model.add_subscribers(count, 200, slot, RESUMES)
        model.add(10, 20, slot, RESUMES)
    model.run(30)
    assert model.counts_of(model.subscribers) == counts


def test_devices_do_not_reconnect_because_they_have_more_backlog_left(monkeypatch):
    model = draining(monkeypatch)
    for slot in range(4):
        model.add_subscribers(2, 100, slot, RESUMES)
        model.add(10, 40 if slot else 75, slot, RESUMES)
    model.machine._rebalancing._moved = 36  # in the first round
    model.run(30)
    assert not model.moved
    assert [one.text for one in model.said if isinstance(one, Log)] == [
        "rebalancing moved 36 clients; no more are disconnected while a backlog drains"
    ]


def test_one_worker_fills_seven_on_three_machines_in_one_round():
    model = Model(8, hosts="abcabcab")
    model.add(800, 10, disruption=RESUMES)
    moves = model.rebalance(plan=True)["moves"]
    assert sorted((one["from"], one["to"], one["clients"]) for one in moves) == [(0, to, 100) for to in range(1, 8)]


@pytest.mark.parametrize(("disruption", "first_takers"), [(RESUMES, [1, 2, 4, 5, 7]), (UNNOTICED, list(range(1, 8)))])
def test_clients_that_reconnect_leave_for_other_machines_first(monkeypatch, disruption, first_takers):
    model, takers = Model(8, hosts="abcabcab"), []
    model.add(800, 10, disruption=disruption)
    model.is_busy = True  # so that every taker gets its part of a batch
    monkeypatch.setattr(Point, "move", lambda _, sessions, slot, _address: takers.extend(len(sessions) * [slot]))
    model.command("rebalance", id="first")
    model.run(15)
    assert sorted(set(takers[: rebalancing.BATCH_MAX])) == first_takers
