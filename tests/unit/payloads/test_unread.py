"""Tests of the samples of payloads that yield no attributes, and of the settings that they suggest."""

import gzip

import cbor2
import msgpack
import pytest
import yaml

from cluster.config import Config
from cluster.connection_point.machine import ConnectionPoint
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.payloads.unread import TOPICS_KEPT
from tests.support.inputs.payloads import metric, sparkplug


def sample_of(payload, **rule):
    reader = PayloadReader((PayloadRule("#", **rule),))
    reader.attributes("a/{b}", payload)
    assert reader.losses.unread == 1
    return reader.losses.samples()[0]


@pytest.mark.parametrize(
    ("payload", "rule"),
    [
        (cbor2.dumps([1, 2.5]), {}),
        (msgpack.packb(20.5), {}),
        (sparkplug(metric(name="t", int=1)), {}),
        (b'{"t":1}', {"root": "data"}),
        (b'{"t":1}', {"format": "cbor"}),
        (b"t|1", {"format": "influx"}),
        (b"ON", {"format": "json"}),
        (b"[1]", {"lists": False}),
    ],
)
def test_the_suggested_setting_reads_the_payload(payload, rule):
    reader = PayloadReader((PayloadRule(**yaml.safe_load(sample_of(payload, **rule)["setting"])),))
    assert len(reader.attributes("a/{b}", payload)) > 1
    assert reader.losses.unread == 0


@pytest.mark.parametrize(
    ("payload", "problem", "sample"),
    [
        (b'{"t":1,\n"h":\x1b', "is malformed or truncated JSON", '{"t":1,\\n"h":\\x1b'),
        (b"{}", "has no value that can be an attribute", "{}"),
        (b"\xff\xd8\xff\xe0", "is in no known format", "ff d8 ff e0"),
        (b"x" * 300, "is in no known format", "x" * 200 + "…"),
        (gzip.compress(b"{}", mtime=0)[:4], "is compressed", "1f 8b 08 00"),
    ],
)
def test_payloads_that_no_setting_reads(payload, problem, sample):
    assert sample_of(payload).items() >= {"problem": problem, "sample": sample, "setting": None}.items()


def test_empty_and_deliberately_unread_payloads_are_not_counted():
    reader = PayloadReader((PayloadRule("camera", format="none"),))
    reader.attributes("camera", b"\xff\xd8")
    reader.attributes("t", b"")
    assert (reader.losses.unread, reader.losses.samples()) == (0, [])


def test_only_the_latest_topics_are_kept():
    reader = PayloadReader()
    for number in range(100):
        reader.attributes(f"t/{number}", b"\xff")
        reader.attributes("often", b"\xff")
    samples = reader.losses.samples()
    assert (reader.losses.unread, len(samples)) == (200, TOPICS_KEPT)
    assert [(one["topic"], one["count"]) for one in samples[:2]] == [("often", 100), ("t/99", 1)]


def test_a_connection_point_exports_the_counts():
    point = ConnectionPoint(0, 1, Config())
    for payload in (b"\xff", b'{"a":1,"b":nan,"c":nan}'):
        point.parts.payloads.for_client().attributes("t", payload)
    assert point.gauges().items() >= {"payloads_unread": 1, "payload_values_skipped": 2}.items()
