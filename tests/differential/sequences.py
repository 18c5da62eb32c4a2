"""Sends one seeded random sequence of client actions to both brokers, and compares what each client sees.

The code marks each allowed difference with "Allowed". docs/reference/mqtt-compatibility.md lists them all.
"""

import random
from collections import Counter, defaultdict
from contextlib import closing

from msgspec.structs import replace

from cluster.mqtt import packets
from cluster.mqtt.packets import NO_PROPERTIES, Properties, PublishPacket, TopicRequest
from cluster.mqtt.reasons import Reason
from tests.differential.brokers import Client, Kittiwake, Mosquitto

SETTINGS = (
    "set_tcp_nodelay true",
    "queue_qos0_messages true",  # Allowed: Kittiwake queues QoS 0 messages for offline sessions.
    "allow_duplicate_messages true",  # Gives each subscription's QoS, from which `_merged` computes the highest.
    "max_inflight_messages 1000",  # Allowed: Mosquitto's default is 20.
)
STEPS = 30
TOPICS = ("a", "a/b", "a/c", "a/b/c", "b", "a/", "/b", "open?", "é %_")
FILTERS = (*TOPICS, "#", "#", "+", "a/#", "a/+", "+/b", "+/+", "+/b/#", "a/+/c")


class Comparison:
    """The clients of one sequence. Each has a connection to Mosquitto and one to Kittiwake, in that order."""

    def __init__(self, seed, brokers):
        self._rng, self._prefix, self._brokers = random.Random(seed), f"s{seed}", brokers
        self._pairs, self._logins = {}, {}
        self._cleared, self._options = set(), {}
        self._history = []
        self._discarded = set()
        self._transmitted = defaultdict(dict)
        self._subscription_changes = Counter()
        self.messages = 0

    def step(self):
        """Let a random client act. Raises AssertionError, with the sequence so far, if the brokers differ."""
        name = f"{self._prefix}-{self._rng.choice('xyz')}"
        before = list(self._pairs.items())
        actions = {self._publish: 10, self._subscribe: 6, self._unsubscribe: 1, self._connect: 2, self._leave: 3}
        actions[self._stop_acknowledging] = 0.5
        (action,) = self._rng.choices(list(actions), list(actions.values())) if name in self._pairs else [self._connect]
        request = action(name)
        for broker in self._brokers:
            broker.settle()
        for one, (theirs, ours) in dict.fromkeys([*before, *self._pairs.items()]):
            self._check_retransmissions(one, ours)
            own_request = request if one == name else None
            self._discard_own_retained(one, theirs, own_request)
            expected = _normalised(theirs, own_request, is_mosquitto=True)
            actual = _normalised(ours, own_request, is_mosquitto=False)
            assert actual == expected, "\n".join([*self._history, f"{one} saw", f"{expected=}", f"{actual=}"])
            self.messages += len(actual["messages"])

    def _discard_own_retained(self, name, client, request):
        """Allowed: Mosquitto ignores No Local for retained messages, and later resends what it has sent."""
        is_no_local = isinstance(request, packets.SubscribePacket) and request.requests[0].no_local
        for one in [one for one in client.seen if isinstance(one, PublishPacket)]:
            key = name, one.packet_id, one.payload
            if (is_no_local and one.payload.startswith(name.encode())) or (one.duplicate and key in self._discarded):
                self._discarded.add(key)
                client.seen.remove(one)

    def _check_retransmissions(self, name, client):
        """Check that Kittiwake resends its own packets, in their order. Mosquitto's packets may have been different."""
        transmitted, order = self._transmitted[name], []
        for one in client.seen:
            if not isinstance(one, PublishPacket) or not one.qos:
                continue
            now = client.version, self._subscription_changes[name]
            if one.duplicate:
                place, first, then = transmitted[one.packet_id]
                order.append(place)
                # Allowed: a retransmission follows the current subscriptions.
                view = (lambda packet: packet) if then == now else _essentials
                assert view(one) == view(replace(first, duplicate=True)), "\n".join(self._history)
            else:
                transmitted[one.packet_id] = (len(self._history), client.seen.index(one)), one, now
        assert order == sorted(order), "\n".join(self._history)

    def _send(self, name, packet):
        self._history.append(f"{name}: {_brief(packet)}")
        self._subscription_changes[name] += isinstance(packet, packets.SubscribePacket | packets.UnsubscribePacket)
        for client in self._pairs[name]:
            client.send(packet)
        return packet

    def _message(self, name, version):
        """Return a topic, a unique payload, a QoS, a retain flag and properties."""
        rng, properties = self._rng, NO_PROPERTIES
        if version == 5 and rng.random() < 0.3:
            properties = Properties(content_type="text", correlation_data=b"\0", user_property=(("k", "1"), ("k", "2")))
        payload = f"{name} {len(self._history)}".encode() + rng.choice((b"", b"\xff"))
        return f"{self._prefix}/{rng.choice(TOPICS)}", payload, rng.randrange(3), rng.random() < 0.4, properties

    def _connect(self, name):
        rng = self._rng
        version, slot = rng.choice((3, 4, 4, 5, 5, 5)), rng.randrange(2)
        login = packets.ConnectPacket(
            version=version,
            client_id=name,
            clean_start=rng.random() < 0.3,
            will=packets.Will(*self._message(name, version)) if rng.random() < 0.5 else None,
            properties=Properties(session_expiry_interval=3600)
            if version == 5 and rng.random() < 0.7
            else NO_PROPERTIES,
        )
        if name in self._pairs and _is_persistent(self._logins[name]) and not login.clean_start:
            # Allowed: Mosquitto discards the will when a connection takes over and resumes a persistent session.
            self._brokers[0].drop(self._pairs[name][0])
        self._pairs[name], self._logins[name] = (Client(version), Client(version)), login
        for broker, client in zip(self._brokers, self._pairs[name], strict=True):
            broker.open(client, slot)
        self._history.append(f"{name}: opens a socket to connection point {slot}")
        return self._send(name, login)

    def _publish(self, name):
        topic, payload, qos, retain, properties = self._message(name, self._logins[name].version)
        if retain and topic not in self._cleared and self._rng.random() < 0.3:
            self._cleared.add(topic)  # only once, so that topic and payload identify each message
            payload = b""
        return self._send(name, PublishPacket(topic, payload, qos, retain, False, 7 if qos else 0, properties))

    def _subscribe(self, name):
        rng, properties = self._rng, NO_PROPERTIES
        request = TopicRequest(f"{self._prefix}/{rng.choice(FILTERS)}", rng.randrange(3))
        if self._logins[name].version == 5:
            options = {"no_local": rng.random() < 0.2, "retain_as_published": rng.random() < 0.3}
            request = replace(request, retain_handling=rng.choice((0, 0, 1, 2)), **options)
            properties = Properties(subscription_identifier=rng.choice(((), (len(self._history),))))
        key, options = (name, request.topic_filter), (request.no_local, request.retain_as_published)
        if self._options.setdefault(key, options) != options:
            # Allowed: Mosquitto 2.0.11 keeps these two options when a subscription is replaced.
            return self._unsubscribe(name, request.topic_filter)
        return self._send(name, packets.SubscribePacket(8, (request,), properties))

    def _unsubscribe(self, name, *filters):
        filters = filters or tuple(f"{self._prefix}/{one}" for one in self._rng.sample(FILTERS, 4))
        for one in filters:
            self._options.pop((name, one), None)
        return self._send(name, packets.UnsubscribePacket(9, filters))

    def _stop_acknowledging(self, name):
        self._history.append(f"{name}: stops acknowledging")
        for client in self._pairs[name]:
            client.acknowledges = False

    def _leave(self, name):
        if self._rng.random() < 0.5:
            with_will = self._logins[name].version == 5 and self._rng.random() < 0.3
            self._send(name, packets.DisconnectPacket(Reason.DISCONNECT_WITH_WILL if with_will else Reason.SUCCESS))
        self._history.append(f"{name}: closes its socket")
        for broker, client in zip(self._brokers, self._pairs.pop(name), strict=True):
            broker.drop(client)


def compare(seed, port):
    """Run one sequence against the Mosquitto at `port` and a new cluster. Return the number of messages compared."""
    with closing(Mosquitto(port)) as theirs, closing(Kittiwake(random.Random(seed))) as ours:
        comparison = Comparison(seed, (theirs, ours))
        for _ in range(STEPS):
            comparison.step()
        return comparison.messages


def _is_persistent(login):
    return bool(login.properties.session_expiry_interval) if login.version == 5 else not login.clean_start


def _normalised(client, request, *, is_mosquitto):
    """Remove and return what a client has seen, without the allowed differences. `request` is its own last packet."""
    seen, client.seen = client.seen, []
    messages = [replace(one, packet_id=0) for one in seen if isinstance(one, PublishPacket)]
    if is_mosquitto and not client.is_open:
        messages = []  # Allowed: Mosquitto sends a connection its own will while closing it.
    replies = []
    for one in seen:
        if getattr(one, "reason", None) == Reason.NO_MATCHING_SUBSCRIBERS:
            one = replace(one, reason=Reason.SUCCESS)  # Allowed: this reason code is optional.
        # Allowed: only Kittiwake announces a takeover, and CONNACK announces each broker's own limits.
        if not isinstance(one, PublishPacket) and one != packets.DisconnectPacket(
            Reason.SESSION_TAKEN_OVER, one.properties
        ):
            replies.append(replace(one, properties=NO_PROPERTIES))
    if isinstance(request, packets.SubscribePacket):
        messages.sort(key=lambda one: one.topic)  # Allowed: retained messages come in any order.
    # Retransmissions inherit the differences of the first transmission: its order, and the merging of copies.
    resent = sorted((_without_subscription(one) for one in messages if one.duplicate), key=_essentials)
    new = [one for one in messages if not one.duplicate]
    messages = _merged(resent) + (_merged(new) if is_mosquitto else [_merged([one])[0] for one in new])
    return {"is_open": client.is_open, "replies": list(map(_brief, replies)), "messages": list(map(_brief, messages))}


def _essentials(packet):
    return packet.topic, packet.payload, packet.qos


def _without_subscription(packet):
    return replace(packet, retain=False, properties=replace(packet.properties, subscription_identifier=()))


def _merged(messages):
    """Allowed: overlapping subscriptions get one copy from Kittiwake, with the highest QoS and all identifiers."""
    copies = {}
    for one in messages:
        copies.setdefault((one.topic, one.payload), []).append(one)
    merged = []
    for same in copies.values():
        identifiers = tuple(sorted(number for one in same for number in one.properties.subscription_identifier))
        best = max(same, key=lambda one: one.qos)
        properties = replace(best.properties, subscription_identifier=identifiers)
        merged.append(replace(best, retain=any(one.retain for one in same), properties=properties))
    return merged


def _brief(value):
    """Return a packet as text, without its empty fields."""
    if isinstance(value, tuple):
        return f"({', '.join(map(_brief, value))})"
    if not hasattr(value, "__struct_fields__"):
        return repr(value)
    fields = {name: getattr(value, name) for name in value.__struct_fields__}
    shown = [f"{name}={_brief(one)}" for name, one in fields.items() if one and one != NO_PROPERTIES]
    return f"{type(value).__name__}({', '.join(shown)})"
