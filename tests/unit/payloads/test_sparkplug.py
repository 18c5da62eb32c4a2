"""Tests of Sparkplug B payloads, and of the aliases that birth messages declare."""

import itertools
import math
import random
import struct
from contextlib import closing

import pytest

from actors.broker.storage.session_store import SessionFiles
from cluster.config import Config
from cluster.connection_point.machine import ConnectionPoint
from cluster.language import parse
from cluster.language.mixed import matches_every_reading
from cluster.messages import JournalRestored, Log, RoundEnded, Store, Tick
from cluster.payloads import sparkplug as decoder
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from tests.support.inputs.payloads import field, metric, read, sparkplug
from tests.support.inputs.sparkplug import BIRTH, DATA


def client(reader, user):
    own = reader.for_client()
    own.user = user
    return own


def test_data_types():
    payload = sparkplug(
        metric(name="i8", datatype=1, int=0xFE),
        metric(name="i32", datatype=3, int=2**64 - 3),
        metric(name="i64", datatype=4, long=2**64 - 4),
        metric(name="u32", datatype=7, int=2**32 - 1),
        metric(name="f", datatype=9, float=20.1),
        metric(name="d", datatype=10, double=0.1),
        metric(name="s", datatype=12, string="é"),
        metric(name="since", datatype=13, long=1_700_000_000_500),
        metric(name="gone", datatype=9, null=True),
        metric(name="nan", datatype=9, float=float("nan")),
        metric(name="xy", datatype=23, bytes=struct.pack("<2h", -1, 2)),
        metric(name="motor", datatype=19, template=metric(name="rpm", datatype=3, int=900)),
        metric(name="Motor", datatype=19, template=metric(name="rpm", int=0) + field(5, True)),
    )
    assert read(payload, "spBv1.0/plant/DDATA/edge/pump") == {
        "i8": -2,
        "i32": -3,
        "i64": -4,
        "u32": 2**32 - 1,
        "f": 20.1,
        "d": 0.1,
        "s": "é",
        "since": 1_700_000_000.5,
        "gone": None,
        "xy.0": -1,
        "xy.1": 2,
        "motor.rpm": 900,
        "group": "plant",
        "node": "edge",
        "device": "pump",
        "message_type": "DDATA",
        "historical": False,
        "time": 1_780_000_000,
    }


def test_data_messages_use_the_names_and_types_of_their_own_birth():
    reader = PayloadReader()
    assert reader.attributes("spBv1.0/g/NBIRTH/n", BIRTH)["on"] is True
    reader.attributes("spBv1.0/g/DBIRTH/n/d", sparkplug(metric(name="level", alias=0, datatype=7, int=1)))
    assert reader.attributes("spBv1.0/g/NDATA/n", DATA)["Inputs/Temp"] == -5
    assert (
        reader.attributes("spBv1.0/g/NDATA/n", sparkplug(metric(name="Inputs/Temp", int=0xFFFF)))["Inputs/Temp"] == -1
    )
    assert reader.attributes("spBv1.0/g/DDATA/n/d", DATA)["level"] == 2**32 - 5
    reader.attributes("spBv1.0/g/NBIRTH/n", sparkplug(metric(name="other", alias=9, int=1)))
    assert list(reader.attributes("spBv1.0/g/NDATA/n", DATA)) == ["topic"]
    assert "no birth message" in reader.losses.samples()[0]["problem"]


def test_historical_values_do_not_hide_the_current_one():
    payload = sparkplug(metric(name="t", int=2), metric(name="t", int=1, historical=True, at=1_779_999_000_000))
    found = read(payload, "spBv1.0/g/NDATA/n")
    assert (found["t"], found["0.t"], found["0.time"]) == (2, 1, 1_779_999_000)


@pytest.mark.parametrize(
    ("topic", "payload", "expected"),
    [("spBv1.0/STATE/host", '{"online":true}', {"online": True}), ("spBv1.0/g/NDEATH/n", "OFF", {"value": "OFF"})],
)
def test_text_in_the_namespace_is_read_as_text(topic, payload, expected):
    assert read(payload, topic) == expected


def test_another_namespace_needs_a_setting():
    assert read(BIRTH, "plant") == {}
    assert read(BIRTH, "plant", format="sparkplug")["Inputs/Temp"] == 7


@pytest.mark.parametrize("forger", ["mallory", None])
def test_a_birth_does_not_rename_the_metrics_of_another_user(forger):
    reader = PayloadReader()
    client(reader, "edge").attributes("spBv1.0/g/NBIRTH/n", BIRTH)
    client(reader, forger).attributes("spBv1.0/g/NBIRTH/n", sparkplug(metric(name="forged", alias=0, int=1)))
    assert client(reader, "edge").attributes("spBv1.0/g/NDATA/n", DATA)["Inputs/Temp"] == -5


def test_the_user_with_most_declarations_loses_the_oldest(monkeypatch):
    monkeypatch.setattr(decoder, "DECLARED_BYTES", 20_000)
    reader = PayloadReader()
    quiet, busy = client(reader, "quiet"), client(reader, "busy")
    quiet.attributes("spBv1.0/g/NBIRTH/n", BIRTH)
    for number in range(100):
        busy.attributes(f"spBv1.0/g/NBIRTH/{number}", BIRTH)
        assert reader.sparkplug.size_bytes <= 20_000
    asked = (quiet, "n"), (busy, 0), (busy, 99)
    assert ["time" in one.attributes(f"spBv1.0/g/NDATA/{node}", DATA) for one, node in asked] == [True, False, True]


def test_too_many_metrics_are_reported():
    reader = PayloadReader()
    assert list(reader.attributes("spBv1.0/g/NBIRTH/n", b"\x12\x00" * 30_000)) == ["topic"]
    assert reader.losses.samples()[0]["problem"] == "has more than 20,000 values"


def test_an_integer_whose_sign_depends_on_an_unseen_birth_is_skipped():
    payload = sparkplug(metric(name="a", int=2**32 - 5), metric(name="b", long=2**64 - 5), metric(name="c", int=5))
    found = read(payload, "spBv1.0/g/NDATA/n")
    assert [found.get(name) for name in "abc"] == [None, None, 5]


def test_buffered_values_of_a_metric_are_separate_readings():
    at = 1_779_999_000_000
    payload = sparkplug(metric(name="t", at=at + 1000, int=20), metric(name="t", at=at, int=90))
    assert read(payload, "spBv1.0/g/NDATA/n").items() >= {"t": 20, "0.t": 90, "0.time": at / 1000}.items()


def test_levels_are_counted_from_the_namespace():
    for reader in (PayloadReader(), PayloadReader((PayloadRule("#", format="sparkplug"),))):
        reader.attributes("plant/spBv1.0/g/NBIRTH/p", BIRTH)
        found = reader.attributes("plant/spBv1.0/g/NDATA/p", DATA)
        assert (found["Inputs/Temp"], found["group"], found["node"], found.get("device")) == (-5, "g", "p", None)
        assert "Inputs/Temp" not in reader.attributes("other/spBv1.0/g/NDATA/p", DATA)


def test_commands_and_history_are_not_live_readings():
    command = read(sparkplug(metric(name="Temp", int=90)), "spBv1.0/g/NCMD/n")
    assert (command.get("Temp"), command["command.Temp"], command["message_type"]) == (None, 90, "NCMD")
    old = metric(name="Temp", int=90, historical=True, at=1_779_999_000_000)
    history = read(sparkplug(old), "spBv1.0/g/NDATA/n")
    assert (history.get("Temp"), history["0.Temp"], history["historical"]) == (None, 90, True)
    mixed = read(sparkplug(old, metric(name="rpm", int=1)), "spBv1.0/g/NDATA/n")
    assert (mixed.get("Temp"), mixed["rpm"], mixed["historical"]) == (None, 1, False)


def test_a_reading_has_the_time_of_its_capture():
    payload = sparkplug(metric(name="t", int=1, at=1_779_999_400_000))
    assert read(payload, "spBv1.0/g/NDATA/n")["time"] == 1_779_999_400
    assert read(payload, "spBv1.0/g/NBIRTH/n")["time"] == 1_780_000_000


def test_split_gives_history_oldest_first():
    at = 1_779_999_000_000
    payload = sparkplug(
        metric(name="t", int=3),
        metric(name="h", int=4, at=at + 9000),
        metric(name="t", int=2, historical=True, at=at + 1000),
        metric(name="t", int=1, historical=True, at=at),
    )
    found = PayloadReader((PayloadRule("#", split=True),)).readings("spBv1.0/g/NDATA/n", payload)
    assert [(one.get("t"), one["time"] - at / 1000, one["historical"], one["node"]) for one in found] == [
        (1, 0, True, "n"),
        (2, 1, True, "n"),
        (None, 9, False, "n"),
        (3, 1000, False, "n"),
    ]


def started(disk):
    point = ConnectionPoint(0, 1, Config())
    point.handle(JournalRestored(disk.read(), 0))
    return point


def test_aliases_survive_a_restart(tmp_path):
    with closing(SessionFiles(tmp_path, 0, 1000)) as disk:
        point = started(disk)
        for expected in (1, 0):  # a repeated birth is not written again
            client(point.parts.payloads, "edge").attributes("spBv1.0/g/NBIRTH/n", BIRTH)
            writes = [write for one in point.handle(RoundEnded()) if type(one) is Store for write in one.writes]
            assert len(writes) == expected
            disk.write(writes)
        point = started(disk)
    assert client(point.parts.payloads, "edge").attributes("spBv1.0/g/NDATA/n", DATA)["Inputs/Temp"] == -5
    assert list(client(point.parts.payloads, "other").attributes("spBv1.0/g/NDATA/n", DATA)) == ["topic"]
    assert any("no birth message" in one.text for one in point.handle(Tick(1000)) if type(one) is Log)


def test_a_repeated_birth_wins_over_a_different_one_that_only_a_crashed_peer_has_read():
    here, peer = decoder.SparkplugDecoder(), decoder.SparkplugDecoder()
    here.time_us = peer.time_us = itertools.count(1000, 1000).__next__
    for one, name in ((here, "temperature"), (peer, "pressure"), (here, "temperature")):
        one.decode("spBv1.0/g/NBIRTH/n", sparkplug(metric(name=name, alias=1, int=0)), "edge")
    here.adopt(peer.records())
    peer.adopt(here.records())
    for one in (here, peer):
        [reading] = one.decode("spBv1.0/g/NDATA/n", sparkplug(metric(alias=1, int=7)), "edge").readings
        assert reading.values == [("temperature", 7)]


def with_quality(code, name="Temp"):
    properties = field(1, "engUnit") + field(1, "Quality") + field(2, field(8, "C")) + field(2, field(3, code))
    return metric(name=name, int=90, properties=properties)


@pytest.mark.parametrize("split", [False, True])
@pytest.mark.parametrize(("code", "value"), [(0, None), (64, None), (500, None), (192, 90), (200, 90), (216, 90)])
def test_a_value_of_bad_quality_is_null_and_reported(code, value, split):
    reader, payload = PayloadReader((PayloadRule("#", split=split),)), sparkplug(with_quality(code))
    (found,) = reader.readings("spBv1.0/g/NDATA/n", payload)
    assert (found["Temp"], reader.losses.skipped) == (value, value is None)
    assert (f"'Temp' is of bad quality ({code})" in reader.losses.latest) == (value is None)
    # Subscribers still get the value in the payload, so a role must see it.
    assert reader.sparkplug.decode("spBv1.0/g/NDATA/n", payload, "").readings[0].values == [("Temp", 90)]


@pytest.mark.parametrize("instance", [{"name": "m"}, {"alias": 1}])
@pytest.mark.parametrize(
    ("marks", "expected"),
    [
        ({}, (99, False, 1_780_000_000)),
        ({"historical": True, "at": 1_700_000_000_000}, (99, True, 1_700_000_000)),
        ({"null": True}, (None, False, 1_780_000_000)),
        ({"properties": field(1, "Quality") + field(2, field(3, 0))}, (None, False, 1_780_000_000)),
    ],
)
def test_the_members_of_a_template_have_the_marks_of_their_instance(instance, marks, expected):
    reader = PayloadReader((PayloadRule("#", split=True),))
    members = metric(name="inner", template=metric(name="t", int=99))
    reader.readings("spBv1.0/g/NBIRTH/n", sparkplug(metric(name="m", alias=1, template=members)))
    (found,) = reader.readings("spBv1.0/g/NDATA/n", sparkplug(metric(**instance, **marks, template=members)))
    assert (found["m.inner.t"], found["historical"], found["time"]) == expected


@pytest.mark.parametrize(
    ("part", "problem"),
    [
        (field(5, b"\x1f\x8b"), "'body' is binary or compressed"),
        (metric(name="motor", template=field(3, field(1, "poles"))), "'motor' is a template whose parameters"),
        (metric(name="node", int=1), "'node' is under a name that is taken"),
        (metric(name="table", datatype=16), "'table' is broken or binary"),
    ],
)
def test_what_the_decoder_leaves_out_is_reported(part, problem):
    reader = PayloadReader()
    assert reader.attributes("spBv1.0/g/NDATA/n", sparkplug(metric(name="t", int=1), part))["t"] == 1
    assert problem in reader.losses.latest


@pytest.mark.parametrize(("count", "parts"), [(247, 1), (248, 2), (400, 2), (3000, 14)])
def test_a_large_birth_is_split_by_size(count, parts):
    birth = sparkplug(*(metric(name=f"Tag{n}", int=n) for n in range(count)), metric(name="bdSeq", long=3))
    reader = PayloadReader((PayloadRule("spBv1.0/#", split=True),))
    found = reader.readings("spBv1.0/g/DBIRTH/n/d", birth, 1)
    assert [value for one in found for name, value in one.items() if name.startswith("Tag")] == list(range(count))
    assert [(one["device"], one["time"]) for one in found] == [("d", 1_780_000_000)] * parts
    assert not reader.losses.skipped
    assert reader.readings_again("spBv1.0/g/DBIRTH/n/d", birth, None, "", {}) == found


def test_a_large_birth_that_is_not_split_keeps_its_identity():
    birth = sparkplug(*(metric(name=f"Tag{n}", int=n) for n in range(400)), metric(name="bdSeq", long=3))
    reader = PayloadReader()
    found = reader.attributes("spBv1.0/g/NBIRTH/n", birth)
    assert found.items() >= {"bdSeq": 3, "node": "n", "message_type": "NBIRTH", "time": 1_780_000_000}.items()
    assert "values that were skipped" in reader.losses.take_notices()[0]


@pytest.mark.parametrize(("count", "parts"), [(240, 1), (260, 2), (2000, 9)])
def test_a_large_birth_is_divided_by_default(count, parts):
    birth = sparkplug(*(metric(name=f"Tag{n}", int=n) for n in range(count)), metric(name="bdSeq", long=3))
    reader = PayloadReader()
    found = reader.parts("spBv1.0/g/DBIRTH/n/d", birth, 1, None)
    assert [value for one in found for name, value in one.items() if name.startswith("Tag")] == list(range(count))
    assert [(one["device"], one["time"]) for one in found] == [("d", 1_780_000_000)] * parts
    assert [one.get("kittiwake.part") for one in found] == [None, *range(2, parts + 1)]
    assert (found[0]["bdSeq"], reader.losses.skipped) == (3, 0)


@pytest.mark.parametrize(("count", "permits_harmless"), [(400, True), (2000, False)])
def test_a_role_does_not_get_the_original_for_a_metric_that_only_the_first_part_lacks(count, permits_harmless):
    birth = sparkplug(*(metric(name=f"Tag{n}", int=n) for n in range(count)))
    first, *_ = PayloadReader().parts("spBv1.0/g/NBIRTH/n", birth, 1, None, splits=True)
    texts = "missing Tag399", "missing Secret", 'node == "n"'
    assert [matches_every_reading(parse(one).normal_form, first) for one in texts] == [False, permits_harmless, True]


def test_a_long_array_does_not_divide_a_message():
    message = (
        "spBv1.0/g/NDATA/n",
        sparkplug(metric(name="wave", datatype=23, bytes=bytes(2000)), metric(name="t", int=1)),
    )
    assert PayloadReader().parts(*message, 1, None) == [PayloadReader().attributes(*message, 1)]


def test_the_elements_of_a_float_array_equal_single_floats():
    data = struct.pack("<5f", 20.1, -0.3, 0, 1234567.9, 1.1e12)
    found = read(sparkplug(metric(name="t", datatype=30, bytes=data)), "spBv1.0/g/NDATA/n")
    assert [found[f"t.{index}"] for index in range(5)] == [20.1, -0.3, 0, 1234567.9, 1.1e12]
    data = random.Random(1).randbytes(40_000)
    for exact, one in zip(struct.unpack("<10000f", data), decoder._array(data, "f"), strict=True):
        if 1e-14 < abs(exact) < 1e27:  # beyond, the powers of ten are rounded
            assert one == decoder._shortest_float(exact)
        assert math.isnan(exact) or struct.pack("f", one) == struct.pack("f", exact)
