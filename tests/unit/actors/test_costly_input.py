"""Input with very many small parts is refused or cut early, and a flood of packets is read in turns."""

import asyncio
from unittest.mock import Mock

import pytest

from actors.listener.client_socket import READ_BYTES
from actors.listener.mqtt_socket import MqttSocket, WebRules
from cluster.client.core.attributes import AttributePacker
from cluster.errors import RejectedError
from cluster.mqtt.packets import PacketType, Properties
from cluster.mqtt.properties import REPEATED_MAX, read_properties, write_properties
from cluster.mqtt.reasons import ViolationError
from cluster.payloads.flattening import Collector, flattened
from tests.unit.conversation import conversation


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


@pytest.mark.parametrize("is_paused", [False, True])
@conversation
async def test_an_mqtt_socket_rests_after_a_full_read_and_keeps_a_pause(is_paused):
    transport = Mock(is_closing=lambda: False)
    client = MqttSocket(Mock(read_buffer=memoryview(b"\xc0\0" * (READ_BYTES // 2))), WebRules((), 1))
    client.connection_made(transport)
    client.buffer_updated(READ_BYTES)
    assert transport.pause_reading.called
    if is_paused:
        client.pause()
    await asyncio.sleep(0)
    assert transport.resume_reading.called != is_paused
