"""The ledger and the verdicts of the MQTT overload benchmark, tested without a broker."""

import json
from array import array

import pytest

from bench.overload.mqtt import command, table, watch
from bench.overload.mqtt.case import DEVICE_AT, NUMBER_AT, READING, Case, no2_of
from bench.overload.mqtt.ledger import NUMBER_BITS, Curve, Received, Sent, audit, worst_lag_s
from bench.sweep.devices import RANGE


def keys(*numbers: int, device: int = 1) -> list[int]:
    return [device << NUMBER_BITS | number for number in numbers]


def findings(devices: list[Sent], *subscribers: Received, is_shared: bool = False) -> dict[str, int]:
    counts = audit(devices, subscribers, is_shared=is_shared)
    return {name: count for name, count in counts.items() if count and name != "owed"}


@pytest.mark.parametrize(
    ("device", "received", "expected"),
    [
        (Sent(1, 3, 3), Received(keys(0, 1, 2)), {}),
        (Sent(1, 3, 3), Received(keys()), {"missed": 3}),
        (Sent(1, 3, 3), Received(keys(0, 2)), {"missed": 1}),
        (Sent(1, 3, 2), Received(keys(0, 1)), {"unacknowledged": 1}),
        (Sent(1, 3, 3), Received(keys(0, 2, 1)), {"out_of_order": 1}),
        (Sent(1, 3, 3), Received(keys(0, 1, 2, 1)), {"duplicates": 1}),
        (Sent(1, 3, 3), Received(keys(0, 1, 2, 3) + keys(0, device=2)), {"unexpected": 2}),
        (Sent(1, 3, 3), Received(keys(0, 1, 2, 1), resent=keys(1)), {"repeated_at_reconnect": 1}),
        (Sent(1, 3, 3, [range(1, 2)]), Received(keys(0, 1, 1, 2, 2)), {"repeated_at_reconnect": 1, "duplicates": 1}),
        (Sent(1, 3, 3, [range(3)]), Received(keys(0, 2)), {"missed": 1}),
        (Sent(0, 3, 0), Received(keys(0, 1)), {"missed": 1}),
        (Sent(0, 3, 0, [range(2)]), Received(keys(0)), {"qos_0_lost_at_reconnect": 1, "missed": 1}),
    ],
)
def test_the_ledger_classifies_each_difference(device: Sent, received: Received, expected: dict[str, int]) -> None:
    # Another device's readings surround these, and must not count as reordered.
    around = received._replace(keys=[*keys(0, device=0), *received.keys, *keys(1, device=0)])
    assert findings([Sent(1, 2, 2), device], around) == expected


def test_a_reading_must_reach_the_subscriber_of_its_range_unless_the_subscription_is_shared() -> None:
    shares = [Received(keys(*(n for n in range(20) if no2_of(1, n, 2) // RANGE == own))) for own in (0, 1)]
    devices = [Sent(1, 0, 0), Sent(1, 20, 20)]
    assert findings(devices, *shares) == {}
    assert findings(devices, *shares[::-1]) == {"unexpected": 20, "missed": 20}
    assert findings(devices, *shares[::-1], is_shared=True) == {}
    assert findings(devices, *shares, shares[0], is_shared=True) == {"duplicates": len(shares[0].keys)}


@pytest.mark.parametrize(
    ("delivered", "lag_s"),
    [
        ([0, 10, 20, 20, 20, 20], 0),
        ([0, 10, 10, 10, 10, 20], 2),
        ([0, 0, 0, 0, 15, 15], 2),
        ([0, 15, 20, 20, 20, 20], 0),
    ],
)
def test_the_lag_is_the_age_of_the_oldest_undelivered_acknowledgement(delivered: list[int], lag_s: float) -> None:
    times = array("d", range(6))
    acknowledged = Curve(times, array("q", [0, 10, 20, 20, 20, 20]))
    assert worst_lag_s(acknowledged, Curve(times, array("q", delivered)), 0) == lag_s


def test_a_reading_is_json_with_numbers_at_fixed_offsets() -> None:
    reading = READING % (42, 1234, 7, 21)
    assert json.loads(reading)["temperature"] == 21.5
    assert (int(reading[DEVICE_AT : DEVICE_AT + 5]), int(reading[NUMBER_AT : NUMBER_AT + 7])) == (42, 1234)


def test_a_new_process_is_not_a_growth_of_memory() -> None:
    assert watch.memory([{1: 100}, {1: 110, 2: 200}]) == {"first_half": 100, "second_half": 310, "is_level": True}
    assert not watch.memory([{1: 100}, {1: 130}])["is_level"]


def test_an_edge_skips_the_cases_that_grow() -> None:
    assert any(case.grow for case in table.cases(Case()).values())
    assert not any(case.grow for case in table.cases(Case(edge=True)).values())


@pytest.mark.parametrize("words", ["--devices 0", "--window 70000", "--edge --grow", "--qos 0 --extra paho"])
def test_impossible_options_are_refused(words: str) -> None:
    with pytest.raises(SystemExit):
        command.parse(words.split())
