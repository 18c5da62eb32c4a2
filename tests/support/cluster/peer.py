"""Simulates the channel of a second connection point, for tests that run only one."""

import msgspec

from cluster.messages import ACCESS_POINT, CONNECTION_POINT, AboutSession, Peer, Received, Relay, Relayed


def contents_of(relay):
    """Return the relay's messages, or [None] if it holds no complete one."""
    try:
        found = msgspec.msgpack.decode(relay.data, type=list[AboutSession] if relay.is_bulk else Relayed)
    except msgspec.DecodeError:
        return [None]
    return found if relay.is_bulk else [found]


def relayed(sent):
    """Return the messages to other connection points among (peer, message) pairs, without retransmissions."""
    relays = {(one.receiver, one.is_bulk, one.number): one for _, one in sent if isinstance(one, Relay) and one.data}
    return [content for one in relays.values() for content in contents_of(one)]


def from_peer(machine, slot, content):
    """Return the event that delivers the next message from this slot, and acknowledges everything sent to it."""
    channel, is_bulk = machine.parts.channel, isinstance(content, AboutSession)
    stream = channel._stream(slot, is_bulk)
    incarnation = machine.parts.membership.view.member(Peer(CONNECTION_POINT, slot)).incarnation
    ends = slot, incarnation, machine.parts.membership.slot, channel._incarnation
    acknowledged = stream.acknowledged + len(stream.in_flight)
    data = msgspec.msgpack.encode([content] if is_bulk else content)
    relay = Relay(*ends, is_bulk, acknowledged, stream.received, data, True)
    return Received(Peer(ACCESS_POINT, 0), relay)
