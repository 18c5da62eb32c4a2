"""Bursting: the decision, the simulated flash crowd, and referrals between real brokers."""

import asyncio
import contextlib
import socket

import pytest

from actors.broker.supervision.autoscaling import Autoscaling, read_memory
from autoscaler.burst import Bursting, Meter
from autoscaler.decision import Decision, LayerDecision, Stage
from autoscaler.explain import text_of
from autoscaler.policy_file import PolicyFileError, policy_of
from cluster.client import connect
from cluster.connection_point.login import referrals
from cluster.uplink.settings import BrokerSettings
from tests.autoscale.burst import PARTNERS, POLICY, crowd
from tests.autoscale.run import missed
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.links import linked, overloaded_policy, subscribed_to
from tests.support.conversation import conversation
from tests.support.selection import slow
from tests.support.waiting import deadline, take, until

SEVILLA, VALENCIA = "kittiwakes://sevilla.example", "kittiwakes://valencia.example"


def bursting(more="", meters=None):
    return Bursting(policy_of((POLICY % 4 + PARTNERS + more).encode()), meters or {})


def decision(latency_ms, blocked=None, target=4):
    stage = Stage(name="gates", before=6, after=target, reason="no money", blocked=blocked)
    layer = LayerDecision(layer="matcher", size=4, target=target, stages=(stage,))
    return Decision(at_s=0, epoch=1, layers=(layer,), slo_ms={"delay": latency_ms})


@pytest.mark.parametrize(
    ("seen", "starts"),
    [
        (decision(80, "budget"), True),
        (decision(20, "budget"), False),
        (decision(80), False),
        (decision(80, "delay"), False),
        (decision(80, "budget", target=5), False),
    ],
)
def test_a_burst_needs_a_missed_objective_and_refused_growth(seen, starts):
    burst = bursting()
    burst.evaluate(0, seen)
    burst.evaluate(9, seen)
    assert not burst.reason
    burst.evaluate(10, seen)
    assert list(burst.limits(acting=True).items()) == [(VALENCIA, 1500 * starts), (SEVILLA, 20000 * starts)]
    assert not any(burst.limits(acting=False).values())


def test_a_burst_lasts_while_the_cluster_is_at_its_limit_and_keeps_to_its_budget():
    burst = bursting("  budget_per_hour: 0.05\n", {"valencia": Meter(100, 7.0)})
    for now_s, seen in ((0, decision(80, "limits")), (10, decision(80, "limits")), (900, decision(20, "limits"))):
        burst.evaluate(now_s, seen)
    burst.meter(1800, {VALENCIA: 1500})
    assert burst.limits(acting=True) == {VALENCIA: 1500, SEVILLA: 500}
    assert burst.saved["valencia"] == Meter(850, pytest.approx(7.015))
    burst.evaluate(1000, decision(20))
    burst.evaluate(1119, decision(20))
    assert burst.reason
    burst.evaluate(1120, decision(20))
    assert not any(burst.limits(acting=True).values())


def test_a_policy_names_the_line_of_a_wrong_partner():
    with pytest.raises(PolicyFileError, match=r"13.*burst.partners\[0\].url.*expected kittiwake://"):
        policy_of((POLICY % 4 + PARTNERS.replace("kittiwakes://sev", "https://sev")).encode())


@pytest.mark.slow
@pytest.mark.parametrize("hours", [0.6, slow(3.0)])
def test_partners_absorb_a_flash_crowd(hours):
    alone, helped = (crowd(0, partners=partners, hours=hours) for partners in (False, True))
    assert missed(helped.card) < missed(alone.card) / 2
    assert helped.peaks[VALENCIA] == 1500, "the cheaper partner is filled, and not beyond its limit"
    assert helped.metered_hours == pytest.approx(helped.true_hours)
    assert helped.is_bursting == (hours < 1)


@pytest.mark.full
@conversation
async def test_new_subscribers_go_to_the_cheapest_partner_that_works_and_are_metered(tmp_path, monkeypatch):
    for name in ("home", "partner"):
        (tmp_path / name).mkdir()
        link_role = {"publish": "all", "define": "all", "receive": "all", "carry": True, "interest": "filter"}
        write_users(tmp_path / name, reader={"receive": "all"}, operator=link_role)
    (tmp_path / "secret").write_text("operator")
    async with contextlib.AsyncExitStack() as stack, contextlib.AsyncExitStack() as partner_runs:
        home = await stack.enter_async_context(edge_broker(tmp_path / "home", metrics={"interval_ms": 100}))
        partner = await partner_runs.enter_async_context(edge_broker(tmp_path / "partner"))
        closed = stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        policy = policy_of(overloaded_policy((f"kittiwake://127.0.0.1:{closed.getsockname()[1]}", 5), (partner.url, 2)))
        autoscaling = Autoscaling(home.coordinator, policy, tmp_path)
        autoscaling.begin(home._shell)

        def burst():
            return autoscaling.answer({"action": "explain"})["burst"]

        async def client(user, **options):
            return await stack.enter_async_context(connect(home.url, user=user, password=user, **options))

        early = await client("reader")
        async with deadline():
            while not any(home_quotas(home).values()):
                await early.subscribe("no2 > 40")  # each takes longer than the objective allows
                await asyncio.sleep(0.02)
        assert "subscribing is missed" in burst()["reason"]
        unfed = await client("reader")
        ends = (BrokerSettings(one.url, "operator", str(tmp_path / "secret")) for one in (home, partner))
        link = await stack.enter_async_context(linked(tmp_path / "link", *ends))
        await until(lambda: link.forward.status().interest_is_current)
        stays = [
            await client("operator"),
            await client("reader", burst=False),
            await client("reader", durable=True, client_id="reader/archive"),
        ]
        goes = [await client("reader"), await client("operator", burst=True)]
        stays.append(await client("reader"))  # the partner is full
        assert [one.partner for one in (early, unfed, *stays, *goes)] == [None] * 6 + [partner.url] * 2
        alarms = await goes[0].subscribe("no2 > 45")
        await subscribed_to(home, "no2 > 45")
        await stays[0].publish({"no2": 46})
        assert (await take(alarms, 1))[0].origin.cluster == home.coordinator.status()["id"]
        await until(lambda: burst()["partners"]["p1"]["subscribers"] == 2)
        assert "p1: 2 subscribers now" in text_of(autoscaling.answer({"action": "explain"}))
        assert {one.labels: one.value for one in autoscaling.series() if "borrowed_subscribers" in one.metric.name} == {
            ("p0",): 0,
            ("p1",): 2,
        }

        await goes[1].close()
        await stays[0].publish({"limit": 40}, valid_for=60)
        await stays[0].advertise(station=1, o3=float)
        await stays[0].define("high", "exists o3", when="o3 > 100", per="station")

        monkeypatch.setattr(referrals, "PENDING_MS", 100)  # these clients return before they open a ticket

        async def retained(reader):
            return await (await reader.subscribe("exists limit", initial="valid")).caught_up()

        for ask in (retained, lambda one: one.sources("station == 1").list(), lambda one: one.conditions()):
            await until(lambda: burst()["partners"]["p1"]["subscribers"] == 1)
            while (reader := await client("operator", burst=True, reconnect=False)).partner is None:
                await reader.close()  # the quota follows the meter by one interval
            assert (len(await ask(reader)), reader.partner) == (1, None)
        await until(lambda: burst()["partners"]["p1"]["subscribers"] == 1)
        await partner_runs.aclose()
        await until(lambda: goes[0].reconnections and goes[0].connected and not burst()["cost_per_hour"])
        await goes[0].subscribe("restored == true")
        await stays[0].publish({"no2": 50})
        assert (goes[0].partner, (await anext(alarms)).attributes) == (None, {"no2": 50})
    meter = read_memory(autoscaling._store).borrowed["p1"]
    assert meter.cost == pytest.approx(2 * meter.subscriber_hours)
    assert meter.cost > 0


def home_quotas(broker):
    return broker.supervisor.connection_points[0].handler.machine.parts.login.referrals._quotas
