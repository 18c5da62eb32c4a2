"""Which messages are readings, and which device they belong to."""

import msgspec
import pytest

from cluster.config import config_from
from cluster.config.pipeline import TableSettings
from cluster.errors import ConfigError
from cluster.exit_point.matched import stored_attributes
from cluster.payloads.device_messages import device_name, message_kind
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.uplink.forms import Route, encoded, gateway_stamp
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.reading import Reading
from cluster.wire.content import CONTENT, take_content
from cluster.wire.split import publications_of
from tests.support.inputs.device_messages import CASES, KEYS, READER, examples, published
from tests.unit.uplink.privacy_support import settings

decode = msgspec.msgpack.decode


def test_the_answer_is_the_same_live_and_in_the_output_with_and_without_payloads():
    for data, kind, name in examples():
        for one in (decode(data), stored_attributes(data), stored_attributes(data, with_payload=True)):
            assert (message_kind(one), device_name(one, KEYS)) == (kind, name), one["topic"]


def test_the_mark_changes_neither_attributes_nor_payload():
    for topic, payload, *_ in CASES:
        data = published(topic, payload, is_will=True)
        live, replayed = decode(data), stored_attributes(data)
        assert (take_content(live).payload, take_content(replayed)) == (payload, None)
        assert live == replayed == READER.attributes(topic, payload)


def test_an_ordinary_reading_has_no_mark():
    for topic in ("tele/plug/SENSOR", "owntracks/jo/phone", "plus/events/rpc", "v/oven"):
        assert decode(published(topic, b"1"))[CONTENT] == "0@1"


def test_standard_topics_need_no_preset_and_others_do():
    topics = {"spBv1.0/g/DDEATH/n/d": "offline", "homeassistant/light/x/config": "discovery", "tele/x/LWT": "reading"}
    assert {one: message_kind(decode(published(one, b"1", PayloadReader()))) for one in topics} == topics


def test_a_will_is_marked_if_it_is_split_or_in_pieces():
    split = published("a", b'[{"t":1},{"t":2}]', PayloadReader((PayloadRule("a", split=True),)), is_will=True)
    pieces = published("tele/plug/LWT", b"\xff" * 99, is_will=True, string_bytes=32)
    assert [message_kind(stored_attributes(one)) for one in (*publications_of(split, 999), pieces)] == ["will"] * 3


@pytest.mark.parametrize("content", ['0D{"about":', '0D{"about":7}\n', 7, None])
def test_a_malformed_mark_is_none(content):
    assert message_kind(stored_attributes(msgspec.msgpack.encode({CONTENT: content}))) == "reading"


@pytest.mark.parametrize("rules", [{}, {"without": ["lat"]}, {"without": ["station"]}, {"only": ["topic", "value"]}])
@pytest.mark.parametrize("topic", ["tele/anabel/LWT", "stat/anabel/POWER"])
def test_a_gateway_forwards_the_mark_but_no_hidden_name(rules, topic):
    attributes = decode(published(topic, b"Offline", is_will=True))
    reading, privacy = Reading(attributes, take_content(attributes)), Privacy(settings(**rules), b"salt", READER)
    data = encoded(Route("site/", stamp=gateway_stamp).outgoing(reading, privacy, 0).reading, 999, 99)
    assert message_kind(decode(data)) == "will"
    assert (b"anabel" in data) == (rules != {"without": ["station"]})


def test_device_key_is_the_default_key_of_tables():
    def keys(key, **pipeline):
        config = config_from({"device_key": key, "pipeline": {"to": "lake", **pipeline}})
        return [one.keys for one in config.pipeline.tables.values()]

    assert (keys(None), keys("id")) == ([("station",)], [("id",)])
    assert keys(list(KEYS), tables={"a": None, "b": {"key": "station"}}) == [KEYS, ("station",)]
    for wrong in ([], [""], 7):
        with pytest.raises(ConfigError, match="device_key"):
            keys(wrong)


def test_a_released_table_keeps_its_keys_and_what_its_filter_selects():
    tables = TableSettings(), TableSettings("exists a"), TableSettings("exists a", messages="readings", fallback=True)
    found = [(one.messages, one.fallback) for one in map(TableSettings.as_released, tables)]
    assert found == [("readings", False), ("all", False), ("readings", True)]
