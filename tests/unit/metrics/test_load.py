"""A slice's load, from its counters."""

import pytest

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER, Report
from cluster.metrics.load import work_of

MEASURED = {
    220: ((465, 688), (17, 177), (57, 178), (121, 337)),
    620: ((614, 865), (15, 151), (47, 151), (108, 283)),
    1420: ((726, 957), (16, 94), (36, 93), (83, 172)),
    2420: ((762, 813), (8, 75), (31, 73), (77, 134)),
    4500: ((882, 344), (8, 26), (22, 25), (84, 45)),
}
"""By messages per second of `bench.autoscale`: each layer's busy milliseconds and events. The capacity is 4,600."""


def load(layer, busy_ms, **counters):
    pair = Report(0, {}, {}, [], None), Report(1000, {"useful_us": round(1000 * busy_ms), **counters}, {}, [], None)
    return work_of(layer, pair).load()


@pytest.mark.parametrize("speed", [1, 0.4])
@pytest.mark.parametrize("rate", MEASURED)
def test_the_load_follows_the_messages_although_small_batches_keep_the_worker_busy(rate, speed):
    counters = dict.fromkeys(("accepted", "notifications", "folded", "publications", "released"), rate)
    layers = zip((CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT), MEASURED[rate], strict=True)
    total = sum(
        load(layer, speed * ms, events=events, mqtt_messages=2 * rate, **counters) for layer, (ms, events) in layers
    )
    assert total == pytest.approx(speed * rate / 4600, rel=0.2)


def test_heavy_filters_are_load_although_their_batches_are_small():
    assert load(MATCHER, 500, events=120, publications=100) == 0.5


def test_rules_are_load():
    one, many = (load(CONNECTION_POINT, 600, events=600, mqtt_messages=500, folded=count) for count in (500, 25_000))
    assert one < 0.1 < 0.45 < many


def test_logins_are_load():
    assert load(CONNECTION_POINT, 310, events=525, logins_accepted=122) == 0.31


def test_one_report_gives_no_load():
    assert work_of(MATCHER, (None, Report(1000, {"useful_us": 1}, {}, [], None))) is None
