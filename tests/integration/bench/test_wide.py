"""The wide benchmark at a small size, and its selection, checks and ratios."""

import json

import pytest

from bench.common.brokers import THIS_CHECKOUT
from bench.wide.case import WrongResultError
from bench.wide.command import groups, main, selected
from bench.wide.mqtt_client import expect_messages
from bench.wide.report import BASELINE, OWN, Rounds, summary
from bench.wide.table import CASES
from cluster.mqtt.packets import PublishPacket
from tests.support.outside import needs_programs

A1, A2, B1 = PublishPacket("a", b"1"), PublishPacket("a", b"2"), PublishPacket("b", b"1")


def names(cases):
    return [case.name for case in cases]


def run(tmp_path, *arguments):
    status = main([*arguments, "--scale", "0.02", "--output", str(tmp_path / "results.json")])
    results = json.loads((tmp_path / "results.json").read_text())["cases"]
    assert (status, [result["errors"] for result in results.values() if result["errors"]]) == (0, [])
    return results


def test_cases_are_selected_by_name_interface_or_pattern():
    assert names(selected(["gateway.10", "history", "blocking.a*"])) == [
        *("blocking.ack", "gateway.10", "history.unwatched", "history.chart")
    ]
    with pytest.raises(ValueError, match="no case is named 'gate'"):
        selected(["gate"])


def test_every_case_runs_and_is_compared_with_existing_ones():
    measured = [case for group in groups(selected([])) for case in group]
    assert {name for case in measured for name in (case.name, *case.beside)} == CASES.keys()


@pytest.mark.parametrize("found", [[A1, B1], [A1, A2, B1, B1], [A2, A1, B1], [A1, A2, PublishPacket("b", b"2")]])
def test_a_missing_duplicated_reordered_or_changed_message_fails(found):
    expect_messages([B1, A1, A2], [A1, A2, B1])
    with pytest.raises(WrongResultError, match="instead of"):
        expect_messages(found, [A1, A2, B1])


def test_a_ratio_compares_the_same_round_and_checkout():
    rounds, case = Rounds(), CASES["blocking.lone"]
    for key, values in {
        (case.name, OWN): (10, 40, 90),
        (case.name, BASELINE): (100, 100, 100),
        ("sdk.lone", OWN): (10, 10, 30),
        ("sdk.lone", BASELINE): (50, 50, 50),
        ("paho.lone", OWN): (5, 5, 5),
    }.items():
        rounds.samples[key] = [{"cpu_us": value} for value in values]
    ratios = summary([case], rounds)[case.name]["ratios"]
    medians = {one: {other: ratio["cpu_us"]["median"] for other, ratio in ratios[one].items()} for one in ratios}
    assert medians == {OWN: {"sdk.lone": 3, "paho.lone": 8, BASELINE: 0.4}, BASELINE: {"sdk.lone": 2, "paho.lone": 20}}


@pytest.mark.full
def test_a_case_is_measured_beside_its_peer(tmp_path, capsys):
    needs_programs("cc", "nats-server")
    results = run(tmp_path, "sdk.durable-lone")
    durable = results["sdk.durable-lone"]["measured"]
    assert durable[OWN]["syncs"]["median"] >= 1
    assert "syncs" not in durable["nats.durable-lone"]
    assert "| sdk.durable-lone | nats.durable-lone | " in capsys.readouterr().out


@pytest.mark.slow
def test_a_baseline_runs_in_turns(tmp_path):
    needs_programs("cc")
    results = run(tmp_path, "filters.open", "--rounds", "2", "--baseline", str(THIS_CHECKOUT))
    assert results["filters.open"]["ratios"][OWN][BASELINE]["cpu_us"]["median"] > 0


@pytest.mark.slow
@pytest.mark.live
@pytest.mark.parametrize(
    "interface", sorted({name.partition(".")[0] for name in CASES} - {"mosquitto", "nats", "paho"})
)
def test_every_case_gets_the_right_results(tmp_path, interface):
    needs_programs("cc", "mosquitto", "nats-server", "initdb")
    assert run(tmp_path, interface, "--seconds", "10").keys() == set(names(selected([interface])))
