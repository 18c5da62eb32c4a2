"""Reports that are placed on gateways, between real uplinks and a simulated cluster."""

import json
from types import SimpleNamespace

import msgspec
import pytest

from cluster.config import config_from, settings_from
from cluster.connection_point.publishing import publication_intake
from cluster.errors import ConfigError
from cluster.messages import CONNECTION_POINT
from cluster.rules.summary import unpack
from cluster.rules.windows import Endpoints
from cluster.uplink import reports, summaries
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.status import status_lines
from cluster.wire.frames import ACKNOWLEDGE_SUMMARIES, Publish
from cluster.wire.reserved import SUMMARY
from tests.sim.edge.clients import Subscriber
from tests.sim.edge.fleet import Fleet

AIR = "exists no2 then show sum(no2) every 20s per district late 20s"


def started(conditions=None, **options):
    """Return a fleet and its gateway, which has sent the sum 1, and holds the sum 6 of two more readings."""
    fleet = Fleet(conditions or {"air": AIR}, gateways=1, **options)
    for no2 in (1, 2, 4):
        fleet.gateways[0].publish(district=1, no2=no2, owner="Ana")
        fleet.run(1)
    return fleet, fleet.gateways[0]


def sums(fleet, seconds=20):
    fleet.run(seconds)
    return [one["no2_sum"] for one in fleet.reports]


def run_until_numbered(fleet):
    assert any(fleet.step() or fleet.gateways[0].status.numbered for _ in range(100))


def listed(fleet):
    return json.loads(fleet.ask("conditions").document)["conditions"][0]


def test_a_summary_survives_a_restart_and_has_only_what_the_report_uses():
    fleet, gateway = started()
    gateway.restart()
    assert sums(fleet) == [7]
    assert gateway.machine.recent[-1].attributes.keys() == {"district", "no2", "edge.time", SUMMARY}
    assert "reports    1 placed here; 3 readings in 2 summaries (0 open), 33% saved" in status_lines(gateway.status)


@pytest.mark.full(after=1)
@pytest.mark.parametrize("is_numbered", [False, True])
@pytest.mark.parametrize("change", ["privacy", "definition"])
def test_a_change_discards_the_unsent_summaries(change, is_numbered):
    fleet, gateway = started()
    if is_numbered:
        run_until_numbered(fleet)
    gateway.cut(silently=True)
    if change == "privacy":
        gateway.privacy = Privacy(settings_from({"never": "no2 == 2"}, PrivacySettings, "privacy"), b"salt")
    else:
        fleet.ask("conditions", action="replace", name="air", text=AIR.replace("exists no2", "no2 > 3"))
    gateway.restart()
    gateway.is_cut = False
    assert sums(fleet) == ([1] if change == "privacy" else [])
    assert gateway.status.dropped == {"obsolete_summary" if change == "privacy" else "superseded_summary": 1}
    assert bool(gateway.status.last_loss) == (change == "privacy")
    assert not gateway.machine.recent


def test_a_stopping_gateway_sends_its_open_summaries_and_opens_no_more():
    fleet, gateway = started()
    gateway.machine.stop()
    gateway.publish(district=1, no2=8)
    fleet.run(2)
    assert (gateway.status.open_summaries, gateway.status.numbered, gateway.status.waiting) == (0, 0, 1)
    gateway.cut()
    assert sums(fleet, 40) == [7]


def test_a_summary_survives_changes_that_do_not_concern_it():
    fleet, gateway = started()
    fleet.ask("conditions", action="define", name="other", text=AIR.replace("no2", "o3"), place="gateways")
    fleet.run(2)
    fleet.city.crash(CONNECTION_POINT)
    assert (sums(fleet), gateway.status.dropped) == ([7], {})


def test_a_short_late_limits_how_long_a_summary_is_open():
    fleet, gateway = started({"air": "exists no2 then show sum(no2) every 1d late 10m"})
    for minutes, expected in ((9, 1), (11, 0)):
        fleet.city.skew_us = minutes * 60_000_000
        gateway.restart()
        fleet.run(3)
        assert gateway.status.open_summaries == expected


def test_only_a_role_with_carry_may_send_summaries():
    session = SimpleNamespace(permission=SimpleNamespace(carries=False))
    with pytest.raises(publication_intake.Refusal, match="carry"):
        publication_intake._check_summaries(session, Publish(1, ACKNOWLEDGE_SUMMARIES, b"", b""))


def test_a_cut_beyond_late_is_reported_with_the_number_of_readings():
    fleet, gateway = started()
    gateway.cut()
    assert sums(fleet, 40) == [1]
    assert fleet.reports[0]["missing_gateways"] == 1
    gateway.is_cut = False
    fleet.run(5)
    assert listed(fleet)["skipped"] == 2


def test_a_subscriber_gets_readings_and_no_summary():
    fleet, gateway = started()
    fleet.clients.append(visitor := Subscriber(fleet.city, "visitor", "true"))
    fleet.run(3)
    forged = [*gateway.machine.destination.placed.ids, 5, [[2, 5, 500, 100, 100]]]
    for value in (json.dumps(forged), forged):  # the text is an ordinary attribute, and the array is refused
        gateway.publish(district=1, no2=8, **{SUMMARY: value})
    assert sums(fleet) == [15]
    assert [(one["no2"], one[SUMMARY]) for one in visitor.received] == [(8, json.dumps(forged))]
    assert "wants the readings" in gateway.status.summary_note


def test_a_summary_that_is_sent_again_is_not_taken_for_unmatched(monkeypatch):
    fleet, gateway = started(output={"path": "unused"})
    fleet.clients.append(Subscriber(fleet.city, "visitor", "exists other"))
    fleet.run(3)
    run_until_numbered(fleet)
    assembly = fleet.city.assembly
    unsynced = assembly.unsynced
    with monkeypatch.context() as patch:  # the output gets a later row, but the rule's state is not saved
        patch.setattr(assembly, "unsynced", lambda: [one for one in unsynced() if one.layer != CONNECTION_POINT])
        fleet.step()
        gateway.publish(other=1)
        fleet.run(0.75)
        fleet.city.crash(CONNECTION_POINT)
    assert sums(fleet) == [7]


@pytest.mark.parametrize(
    "reading",
    [{"no2": 1}, {"district": 1, "no2": "off"}, {"district": "x" * 2000, "no2": 1}, {"district": 1, "no2": 1e300}],
)
def test_an_odd_reading_is_sent(reading):
    fleet, gateway = started()
    gateway.publish(**reading)
    fleet.run(1)
    assert gateway.status.summarised == 3
    assert gateway.machine.recent[-1].attributes.items() >= reading.items()


def test_readings_are_sent_beyond_the_limit_of_open_summaries(monkeypatch):
    monkeypatch.setattr(summaries, "OPEN_MAX", 1)
    fleet, gateway = started()
    gateway.publish(district=2, no2=9)
    assert sums(fleet) == [7, 9]
    assert "limit" in gateway.status.summary_note


def test_readings_are_sent_beyond_the_limit_of_reports(monkeypatch):
    monkeypatch.setattr(reports, "REPORTS_MAX", 1)
    fleet, gateway = started({"air": AIR, "again": AIR})
    assert sums(fleet) == [7, 7]
    assert "at most 1 reports" in gateway.status.summary_note


def test_a_report_that_must_skip_private_readings_gets_no_summaries():
    fleet, gateway = started(folding={"private": {"air": "no2 == 2"}})
    assert (sums(fleet), gateway.status.summarised) == ([5], 0)


def test_an_edit_keeps_the_place_until_it_names_another():
    fleet, gateway = started()
    fleet.ask("conditions", action="replace", name="air", text=AIR, severity="info")
    assert (sums(fleet), listed(fleet)["place"]) == ([7], "gateways")
    assert fleet.ask("conditions", action="replace", name="air", text="true then silent 1m per x").code == "place"
    assert fleet.ask("conditions", action="define", name="air", text=AIR, place="cluster").code == "exists"
    fleet.ask("conditions", action="replace", name="air", text=AIR, place="cluster")
    fleet.run(3)
    gateway.publish(district=1, no2=8)
    assert (sums(fleet), gateway.status.summarised, gateway.status.placed_reports) == ([7, 8], 3, 0)


@pytest.mark.parametrize(
    ("rule", "reason"),
    [
        ("when x > 1 per k", "edge's file"),
        ("every 1m", "only for a report"),
        ("show sum(x) every 5 readings", "only for a report"),
        ("show sum(x) every 1m", "lacks 'late'"),
        ("show sum(x) every 1m at time late 1h", "single reading"),
        ("show sum(x) every 1m ordered", "single reading"),
        ("show sum(x) every 1m late 1h warm 1d", "stored readings"),
        ("show sum(x) every 1m late 1h lifetime 1d", "lifetime"),
    ],
)
def test_other_rules_are_refused(rule, reason):
    with pytest.raises(ConfigError, match=reason):
        config_from({"conditions": {"air": {"place": "gateways", "filter": f"true then {rule}"}}})


@pytest.mark.parametrize(
    "text",
    [1, "", '["a",0,[]]', '["a",1,[[2,2,0,0,0]]]', f'["a",1,[[2,1,{1 << 70},0,0]]]', '["a",1,[[7,0,1,0,null,0]]]'],
)
def test_a_malformed_summary_is_none(text):
    assert unpack(msgspec.msgpack.encode({SUMMARY: text})) is None


@pytest.mark.parametrize("gateways", ["aaabbb", "bbbaaa", "ababab", "abbbba", "baabba"])
def test_a_counter_with_a_reset_merges_by_time(gateways):
    parts, whole = {"a": Endpoints(), "b": Endpoints()}, Endpoints()
    for at_us, (name, value) in enumerate(zip(gateways, (100, 110, 120, 3, 8, 20), strict=True)):
        parts[name].add("increase", value, at_us)
        whole.add("increase", value, at_us)
    parts["a"].merge("increase", parts["b"])
    assert [(one.first, one.last, one.result("increase")) for one in (parts["a"], whole)] == [(100, 20, 40)] * 2


def test_a_summary_has_the_attributes_of_its_filters_expressions():
    fleet = Fleet({"air": AIR.replace("exists no2", "no2 > limit and any(cells) < 3")}, gateways=1)
    for no2, cell in ((1, 2), (2, 2), (4, 9), (8, 2), (16, 2)):
        fleet.gateways[0].publish(district=1, no2=no2, limit=1, **{"cells.0": cell})
        fleet.run(1)
    assert sums(fleet) == [26]
    assert SUMMARY in fleet.gateways[0].machine.recent[-1].attributes
