"""A slice's load, from its counters."""

import pytest

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER, Report
from cluster.metrics.load import work_of

COUNTERS = "accepted", "notifications", "mqtt_messages", "folded", "intake_us", "intake_bytes"
MEASURED = {
    ("persistent devices", 0.15): (
        ((540, 716), (26, 160), (73, 160), (68, 300)),
        (1526, 1526, 3053, 0, 55977, 110363),
    ),
    ("persistent devices", 0.51): (
        ((664, 449), (15, 106), (51, 106), (56, 192)),
        (5067, 5141, 10209, 0, 98278, 365952),
    ),
    ("trackers", 0.14): (
        ((421, 528), (24, 142), (61, 142), (56, 264)),
        (1130, 1130, 2261, 0, 48588, 80675),
    ),
    ("trackers", 0.45): (
        ((502, 457), (16, 129), (51, 129), (48, 239)),
        (3774, 3774, 7548, 0, 84335, 269289),
    ),
    ("single SDK messages", 0.14): (
        ((321, 618), (21, 169), (53, 169), (66, 319)),
        (1998, 1998, 0, 0, 57590, 162022),
    ),
    ("single SDK messages", 0.48): (
        ((531, 489), (17, 137), (45, 137), (90, 254)),
        (6683, 6683, 0, 0, 113122, 538294),
    ),
    ("SDK batches", 0.15): (
        ((522, 3845), (29, 586), (107, 586), (185, 1152)),
        (59411, 59411, 0, 0, 33206, 3966457),
    ),
    ("SDK batches", 0.49): (
        ((588, 4632), (28, 539), (138, 548), (244, 1068)),
        (197752, 198059, 0, 0, 71671, 13202308),
    ),
    ("SDK batches to MQTT", 0.16): (
        ((641, 1740), (14, 109), (44, 109), (60, 199)),
        (4632, 4660, 4660, 0, 22375, 320098),
    ),
    ("SDK batches to MQTT", 0.52): (
        ((734, 907), (9, 68), (37, 68), (76, 118)),
        (14953, 15068, 15068, 0, 45076, 1040878),
    ),
    ("large TLS messages", 0.15): (
        ((550, 710), (21, 139), (60, 138), (109, 262)),
        (328, 325, 325, 327, 25147, 522016),
    ),
    ("large TLS messages", 0.51): (
        ((739, 411), (19, 56), (51, 55), (116, 89)),
        (1117, 1087, 1087, 1086, 54186, 1780297),
    ),
}
"""By kind and true load, a second of a real worker: each layer's busy milliseconds and events, and COUNTERS."""


def load(layer, busy_ms, **counters):
    pair = Report(0, {}, {}, [], None), Report(1000, {"useful_us": round(1000 * busy_ms), **counters}, {}, [], None)
    return work_of(layer, pair).load()


@pytest.mark.parametrize(("kind", "true_load"), MEASURED)
def test_the_load_follows_the_messages_although_small_batches_keep_the_worker_busy(kind, true_load):
    times, counts = MEASURED[kind, true_load]
    counters = dict(zip(COUNTERS, counts, strict=True)) | dict.fromkeys(("publications", "released"), counts[0])
    if counters["mqtt_messages"]:  # each reading went to one MQTT subscriber
        counters["mqtt_bytes_sent"] = counters["intake_bytes"]
    own = [counters, *3 * [{key: counters[key] for key in ("publications", "released")}]]
    layers = zip((CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT), times, own, strict=True)
    total = sum(load(layer, ms, events=events, **some) for layer, (ms, events), some in layers)
    assert 1 / 1.5 < total / true_load < 1.5


def test_messages_that_are_expensive_to_parse_are_load_although_their_batches_are_small():
    cheap, dear = (
        load(CONNECTION_POINT, 700, events=800, mqtt_messages=1000, intake_us=us) for us in (20_000, 200_000)
    )
    assert cheap < 0.15 < 0.5 < dear


def test_heavy_filters_are_load_although_their_batches_are_small():
    assert load(MATCHER, 500, events=120, publications=100) == 0.5


def test_large_mqtt_notifications_are_load():
    small, large = (
        load(CONNECTION_POINT, 850, events=1250, notifications=4000, mqtt_bytes_sent=4000 * size)
        for size in (100, 1900)
    )
    assert small < 0.1 < 0.2 < large


def test_rules_are_load():
    one, many = (load(CONNECTION_POINT, 600, events=600, mqtt_messages=500, folded=count) for count in (500, 25_000))
    assert one < 0.1 < 0.45 < many


def test_logins_are_load():
    assert load(CONNECTION_POINT, 310, events=525, logins_accepted=122) == 0.31


def test_one_report_gives_no_load():
    assert work_of(MATCHER, (None, Report(1000, {"useful_us": 1}, {}, [], None))) is None
