"""Tests that no payload format, list or mapping lets a publisher evade its role's `set` and `publish`."""

import json

import cbor2
import msgpack
import msgspec
import pytest

from cluster.errors import NotPermittedError
from cluster.payloads.devices import DeviceTable
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.wire.content import Content, content_attributes, take_content
from tests.support.inputs.payloads import metric, sparkplug
from tests.unit.users.support import permission

SET = {"set": {"station": "{user}"}, "publish": "all"}
TESTED = {"publish": 'missing station or station == "{user}"'}
RULES = (
    PayloadRule(preset="tasmota"),
    PayloadRule("mapped", attributes={"station": ["ids.0", "id"]}),
    PayloadRule("numbers", numbers=True),
    PayloadRule("rooted", root="d"),
    PayloadRule("opaque", format="none"),
)
SPARKPLUG = "spBv1.0/g/NDATA/n"


def sent(role, payload, topic="t", reader=None):
    """Return the attributes and the payload that subscribers receive when user `pza` publishes a message."""
    reader, payload = reader or PayloadReader(RULES), payload.encode() if isinstance(payload, str) else payload
    carried = content_attributes(Content(payload=payload), 65_536)
    packed = msgspec.msgpack.encode(carried | reader.attributes(topic, payload, len(carried)))
    attributes = msgspec.msgpack.decode(permission(**role).published(packed, reader, is_mqtt=True))
    return attributes, take_content(attributes).payload


CLAIMS = {
    "damaged JSON": ("t", lambda who: f'{{"station":"{who}","station":"pza","h":nan,}}'),
    "unquoted name": ("t", lambda who: f"{{station:'{who}'}}"),
    "Latin-1": ("t", lambda who: f'\0{{"u":"°","station":"{who}"}}'.encode("latin-1")),
    "SenML": ("t", lambda who: json.dumps([{"n": "station", "vs": who}, {"n": "station", "vs": "pza"}])),
    "SenML base name": ("t", lambda who: json.dumps([{"bn": "sta", "n": "tion", "vs": who}])),
    "SenML in CBOR": ("t", lambda who: cbor2.dumps([{0: "station", 3: who, 6: -1}, {0: "t", 2: 1}])),
    "SenML at the root": ("rooted", lambda who: json.dumps({"d": [{"n": "station", "vs": who}]})),
    "batch at the root": ("rooted", lambda who: json.dumps({"d": [{"station": who}, {"t": 1}]})),
    "name-value list": ("t", lambda who: json.dumps({"sensordatavalues": [{"value_type": "station", "value": who}]})),
    "Influx tag": ("t", lambda who: f"air,station={who},station=pza t=1"),
    "Influx field": ("t", lambda who: f'air,station=pza station="{who}",t=1'),
    "Influx line": ("t", lambda who: f"?\nair,station={who} t=1 5\nair,station=pza t=1"),
    "Ultralight": ("t", lambda who: f"station|{who}#station|pza|t|1"),
    "CBOR": ("t", lambda who: cbor2.dumps({"station": who})),
    "CBOR with a tag": ("opaque", lambda who: cbor2.dumps(cbor2.CBORTag(6, {"station": who}))),
    "MessagePack": ("t", lambda who: msgpack.packb({"station": "pza", b"station": who, **dict.fromkeys(range(16))})),
    "Sparkplug": (SPARKPLUG, lambda who: sparkplug(*(metric(name="station", string=one) for one in (who, "pza")))),
    "mapped path": ("mapped", lambda who: f'{{"id":"pza","id":"{who}"}}'),
    "mapped element": ("mapped", lambda who: f'{{"ids":["{who}"]}}'),
}


@pytest.mark.parametrize("role", [SET, TESTED], ids=["set", "publish"])
@pytest.mark.parametrize("name", CLAIMS)
def test_a_payload_may_name_only_its_own_station(role, name):
    topic, payload = CLAIMS[name]
    assert sent(role, payload("pza"), topic)[0].get("station", "pza") == "pza"
    with pytest.raises(NotPermittedError, match="station"):
        sent(role, payload("park"), topic)


UNCHECKABLE = {
    "CBOR duplicate": b"\xa2\x67station\x61x\x67station\x63pza",
    "CBOR chunks": b"\xa1\x7f\x63sta\x60\x64tion\xff\x61x\x00",
    "large CBOR": cbor2.dumps({"pad": "x" * 300_000, "station": "x"}),
    "MessagePack duplicate": b"\x82\xd9\x07station\xa1x\xa7station\xa3pza",
    "many lines": b"air,station=x t=1\n" + b"a b=1\n" * 11_000,
    "SenML duplicate": b'[{"n":"station","n":"t","vs":"x"}]',
    "comment": b'{"a":/*,"z":"*/1,station:\'x\',b:/*","y":*/1}',
}


@pytest.mark.parametrize("role", [SET, TESTED], ids=["set", "publish"])
@pytest.mark.parametrize("name", UNCHECKABLE)
def test_a_payload_that_may_hide_a_station_is_refused(role, name):
    with pytest.raises(NotPermittedError, match="cannot be checked"):
        sent(role, UNCHECKABLE[name])


@pytest.mark.parametrize(
    "payload", [b"\x89PNG" + bytes(range(256)) * 1200, b"log: station down", b'{"a":"x|station|y"}']
)
def test_opaque_payloads_pass(payload):
    assert sent(SET, payload)[0]["station"] == "pza"


def test_a_list_index_in_a_role_binds_the_element():
    role = {"publish": "missing `p.0` or `p.0` < 10"}
    assert sent(role, '{"p":[1,99]}')[0]["p.0"] == 1
    with pytest.raises(NotPermittedError):
        sent(role, '{"p":[99],"p.0":1}')
    with pytest.raises(NotPermittedError):
        sent({"set": {"p.0": 1}, "publish": "all"}, '{"p":[99]}')


def test_converted_numbers_and_every_reading_of_a_batch_are_tested():
    role = {"publish": "t < 100"}
    assert sent(role, '{"t":"20.5"}', "numbers")[0]["t"] == 20.5
    assert sent(role, "m t=1\n" * 300 + "m t=2")[0]["t"] == 2
    with pytest.raises(NotPermittedError):
        sent(role, "t|500#t|1")


def test_a_preset_s_station_must_agree_with_the_role():
    assert sent(SET, "{}", "tele/pza/SENSOR")[0]["station"] == "pza"
    with pytest.raises(NotPermittedError, match="another station"):
        sent(SET, "{}", "tele/park/SENSOR")


def test_attributes_are_derived_from_the_values_that_the_role_sets():
    table = DeviceTable("station", {"pza": {"lat": 1.0}, "park": {"lat": 2.0, "district": "north"}})
    reader = PayloadReader(RULES, devices=table)
    assert sent(SET, '{"station":"park"}', reader=reader)[0] == {"station": "pza", "lat": 1.0, "topic": "t"}
    assert sent(SET, "21.5", reader=reader)[0]["lat"] == 1.0
    attributes, _ = sent({"set": {"id": "{user}"}, "publish": "all"}, '{"id":"park"}', "mapped", reader)
    assert attributes == {"id": "pza", "station": "pza", "lat": 1.0, "topic": "mapped"}


def test_a_sparkplug_alias_is_bound_like_its_name():
    reader, data = PayloadReader(), sparkplug(metric(alias=4, string="park"))
    with pytest.raises(NotPermittedError, match="no birth message"):
        sent(SET, data, SPARKPLUG, reader)
    sent(SET, sparkplug(metric(name="station", alias=4, string="pza")), "spBv1.0/g/NBIRTH/n", reader)
    with pytest.raises(NotPermittedError, match="another station"):
        sent(SET, data, SPARKPLUG, reader)
