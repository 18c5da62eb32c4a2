"""Input with very many small parts is refused or cut early, and a flood of packets is read in turns."""

import asyncio
import json
import tracemalloc
from unittest.mock import Mock

import pytest

from actors.broker.listener import client_socket
from actors.broker.listener.mqtt_socket import READ_BYTES, MqttSocket, WebRules
from actors.services.web import bodies
from actors.services.web.api.forms import HttpError
from cluster.client.core.attributes import AttributePacker
from cluster.config import config_from
from cluster.errors import RejectedError
from cluster.helpers import turns
from cluster.mqtt import reader as packet_reader
from cluster.mqtt.decoding import decode
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import PacketType, Properties, SubscribePacket, TopicRequest
from cluster.mqtt.properties import REPEATED_MAX, read_properties, write_properties
from cluster.mqtt.reasons import Reason, ViolationError
from cluster.payloads import formats, reader
from cluster.payloads.flattening import Collector, flattened
from cluster.testing import LocalCluster
from cluster.users import payload_binding
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device


def test_the_packer_stops_at_a_long_prefix_and_far_beyond_the_limit():
    with pytest.raises(RejectedError, match="longer than 256 bytes"):
        AttributePacker().pack({"n" * 300: {"a": {}}})
    with pytest.raises(RejectedError, match="more than 4353 attributes"):
        AttributePacker().pack({str(n): n for n in range(10_000)})


def test_the_members_far_beyond_the_limit_are_only_counted(monkeypatch):
    examined = []
    monkeypatch.setattr(Collector, "is_valid", lambda _, value: not examined.append(value))
    collector = flattened({str(n): n for n in range(20_000)})
    assert len(collector.found) - 1 + collector.cut == 20_000
    assert max(examined) < 5000


def test_user_properties_are_limited():
    block = write_properties(Properties(user_property=(("a", "b"),) * (REPEATED_MAX + 1)), PacketType.PUBLISH)
    with pytest.raises(ViolationError, match="more than 10,000 times"):
        read_properties(block, 0, len(block), PacketType.PUBLISH)


@pytest.mark.parametrize("text", ["", "[{", '"[', "\\", '\\"{', '[\\\\"[\\'])
def test_only_the_containers_outside_strings_are_counted(monkeypatch, text):
    monkeypatch.setattr(bodies, "CONTAINERS_MAX", 4)
    bodies.check_containers(json.dumps([{text: text}] * 3).encode())
    with pytest.raises(HttpError):
        bodies.check_containers(json.dumps([{text: text}] * 4).encode())


def test_counting_containers_takes_little_memory():
    body = b'{"a":' * 200_000
    tracemalloc.start()
    try:
        with pytest.raises(HttpError):
            bodies.check_containers(body)
        assert tracemalloc.get_traced_memory()[1] < 10 * len(body)
    finally:
        tracemalloc.stop()


def test_a_batch_is_searched_once_for_all_its_elements(monkeypatch):
    monkeypatch.setattr(payload_binding, "_values_of", searched := Mock(wraps=payload_binding._values_of))
    batch = [{"a": 1}, 2, {}] * 1000 + [{"b": {"c": 3}}, {"name": "d", "value": 4}, {"n": "e", "v": 5}]
    stated = payload_binding.stated_values(json.dumps(batch).encode(), [()], ["b.c", "d", "e", "1", "f"], [])
    assert stated == {"b.c": [3], "d": [4], "e": [5], "1": [2]}
    assert searched.call_count < 50


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-16-be", "utf-32"])
def test_json_is_found_behind_padding_of_any_length(encoding):
    for length in (0, *range(250, 260), *range(505, 515), *range(1018, 1028)):
        payload = (" " * length + '\ufeff{"a":1}' + " " * 2000).encode(encoding)
        assert payload_binding.stated_values(payload, [()], ["a"], [])["a"][0] == 1


@pytest.mark.parametrize("is_paused", [False, True])
@conversation
async def test_an_mqtt_socket_rests_after_its_turn_and_keeps_a_pause(is_paused, monkeypatch):
    transport = Mock(is_closing=lambda: False)
    client = MqttSocket(Mock(read_buffer=memoryview(bytes(client_socket.READ_BYTES))), WebRules((), 1))
    client.connection_made(transport)
    monkeypatch.setattr(turns, "TURN_S", 3600)
    client.buffer_updated(len(client.get_buffer(-1)))
    assert not transport.pause_reading.called
    await asyncio.sleep(0)
    monkeypatch.setattr(turns, "TURN_S", -1)
    client.buffer_updated(READ_BYTES)
    assert transport.pause_reading.called
    if is_paused:
        client.pause()
    await asyncio.sleep(0)
    assert transport.resume_reading.called != is_paused


@pytest.mark.parametrize(
    ("members", "values"),
    [('"a":1,"r":{"a":2,"a":3}', [1, 2, 3]), ('"a":1,"a":2', [1, 2]), ('"a":1,"\\u0061":2', [1, 2]), ('"a":1', [1])],
)
def test_a_large_object_is_parsed_only_where_a_name_can_be(members, values, monkeypatch):
    parse = Mock(wraps=payload_binding._parse_leniently)
    monkeypatch.setattr(payload_binding, "_parse_leniently", parse)
    payload = f'{{{members},"wave":{[1] * 10_000}}}'.encode()
    assert payload_binding.stated_values(payload, [("r",)], ["a"], []) == {"a": values}
    assert ("wave" in parse.call_args.args[0]) == (len(values) > 1)


@pytest.mark.parametrize(
    ("last", "name", "values"),
    [
        ('{"b":2}', "c", None),
        ('{"c":2}', "c", [2]),
        ('{"\\u0063":2}', "c", [2]),
        ('{"b":{"c":2}}', "b.c", [2]),
        ('{"name":"c","value":2}', "c", [2]),
        ('{"bn":"c","n":"d","v":2}', "cd", [2]),
        ('{"v":2}', "value", [2]),
        ("2", "3000", [2]),
        ('{"b":NaN}', "c", []),
    ],
)
def test_a_large_batch_is_parsed_only_if_it_can_have_a_name(last, name, values, monkeypatch):
    monkeypatch.setattr(payload_binding, "_parse_leniently", parse := Mock(wraps=payload_binding._parse_leniently))
    payload = b"[" + b'{"a":1},' * 3000 + last.encode() + b"]"
    assert payload_binding.stated_values(payload, [()], [name], []) == ({name: values} if values else {})
    assert (parse.call_args.args[0] == "{}") == (values is None)


@pytest.mark.parametrize("form", [b"%b", b'{"t":1,"a":%b,"b":{"c":[2]}}'])
@pytest.mark.parametrize(
    "element", [b'{"a":%d,"b":"some text"}', b"[[%d],[1,2,3,4,5,6,7]]", b'{"n":"some name","v":%d}']
)
def test_only_the_ends_of_a_very_long_list_are_decoded(form, element, monkeypatch):
    payload = form % (b"[%b]" % b",".join(element % n for n in range(12_000)))
    assert "11000" not in str(formats.decode_json_start(payload, 256))
    attributes = reader.PayloadReader().attributes("t", payload)
    monkeypatch.setattr(reader, "decode_json_start", lambda payload, _: json.loads(payload))
    assert attributes == reader.PayloadReader().attributes("t", payload)


@conversation
async def test_the_topic_filters_beyond_the_limit_are_refused_without_being_decoded(monkeypatch):
    body = encode(SubscribePacket(1, tuple(map(TopicRequest, "abcde"))), 5)[2:]
    assert decode(0x82, body, 5, 2) == SubscribePacket(1, tuple(map(TopicRequest, "ab")), excess=3)
    for cut in (1, 2, 3):
        with pytest.raises(ViolationError, match="ends within"):
            decode(0x82, body[:-cut], 5, 2)
    monkeypatch.setattr(packet_reader, "FILTERS_MAX", 2)
    async with LocalCluster(config=config_from({"client_limits": {"subscriptions": 3}})) as cluster:
        device = await Device().connect(await cluster.listen_mqtt(), "a")
        reasons = await device.subscribe(*"abcde")
        assert [one == Reason.QUOTA_EXCEEDED for one in reasons] == [False, False, False, True, True]
        await Device.close_all()
