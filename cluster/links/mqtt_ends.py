"""The ends of a link at another MQTT broker: a subscriber and a publisher, both with QoS 1.

MQTT cannot recognise a message that is sent again on a new connection, so these ends deliver at least once. With
MQTT 5, a message carries the id of its cluster as the user property `origin.cluster`, by which a link in the opposite
direction recognises it. The ids of earlier clusters stay before it, so that a loop through several bridges ends too.
"""

from abc import abstractmethod
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.mqtt.encoding import encode, encode_plain_puback
from cluster.mqtt.link import MqttSettings
from cluster.mqtt.packets import (
    NO_PROPERTIES,
    BrokenStream,
    ConnackPacket,
    ConnectPacket,
    DisconnectPacket,
    Packet,
    PingreqPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.mqtt.payloads import PayloadReader, message_of
from cluster.mqtt.publishing import publication_of
from cluster.mqtt.reader import PacketReader
from cluster.mqtt.reasons import Reason, ViolationError
from cluster.mqtt.topics import is_topic, topic_matches, topic_of_client
from cluster.uplink.ends import Arrival, Destination, End, Source
from cluster.uplink.originals import whole_message
from cluster.uplink.reading import Reading
from cluster.wire.content import Content
from cluster.wire.frames import UNTIL_UNPUBLISHED
from cluster.wire.origin import ORIGIN_CLUSTER

KEEP_ALIVE_S: Final = 20
LOGIN_S: Final = 20
PACKET_BYTES: Final = 256 << 20
"""The largest packet that MQTT allows. With a lower limit, one large message would block a persistent session."""
WINDOW: Final = 1000
"""The maximum number of unacknowledged messages in each direction, unless the broker allows fewer."""
ARRIVALS_MAX, ARRIVAL_BYTES_MAX = 50_000, 64 << 20
"""Limits on the messages that wait for the disk. MQTT has no flow control for QoS 0."""
_PACKET_IDS: Final = 65_535
_UNNAMED: Final = "link"
"""Stands for a publisher whose name the privacy rules hide."""
_OUTAGES: Final = {
    *(Reason.SUCCESS, Reason.SERVER_BUSY, Reason.SERVER_SHUTTING_DOWN, Reason.KEEP_ALIVE_TIMEOUT),
    *(Reason.SESSION_TAKEN_OVER, Reason.MESSAGE_RATE_TOO_HIGH, Reason.QUOTA_EXCEEDED, Reason.ADMINISTRATIVE_ACTION),
    *(Reason.USE_ANOTHER_SERVER, Reason.SERVER_MOVED, Reason.CONNECTION_RATE_EXCEEDED, Reason.MAXIMUM_CONNECT_TIME),
}
"""The reasons of a DISCONNECT that are no message's fault."""
_LIMITS: Final = MqttSettings()


def _text(reason: Reason, properties: Properties = NO_PROPERTIES) -> str:
    text = reason.name.lower().replace("_", " ")
    return f"{text}: {properties.reason_string!r}" if properties.reason_string else text


class _MqttEnd(End):
    """The login and the keep-alive of an MQTT client. `version` is 4 for MQTT 3.1.1, or 5."""

    def __init__(self, login: ConnectPacket) -> None:
        super().__init__()
        self._login = login
        self._version = login.version
        self._reader = PacketReader(PACKET_BYTES, version=login.version)
        self._broker_limits = NO_PROPERTIES  # the limits and features in the broker's CONNACK
        self._keep_alive_us = self._heard_us = self._pinged_us = 0

    def connected(self, user: str, password: str, uptime_us: int) -> None:
        self._reader = PacketReader(PACKET_BYTES, version=self._version)
        self._heard_us = self._pinged_us = uptime_us
        self._write(replace(self._login, username=user or None, password=password.encode() or None))

    def _write(self, packet: Packet) -> None:
        self.output.append(encode(packet, self._version))

    def received(self, data: bytes, uptime_us: int) -> None:
        self._heard_us = uptime_us
        for packet in self._reader.feed(data):
            if self.closing is not None:
                return
            if isinstance(packet, BrokenStream):
                self.closing = f"the broker has sent invalid MQTT: {packet.text}"
            elif isinstance(packet, DisconnectPacket):
                self.closing = f"the broker has disconnected: {_text(packet.reason, packet.properties)}"
                self.is_outage = packet.reason in _OUTAGES
            elif self.is_open:
                self._handle(packet, uptime_us)
            elif not isinstance(packet, ConnackPacket):
                self.closing = "the broker has not answered the login with CONNACK"
            elif packet.reason != Reason.SUCCESS:
                is_old = packet.reason == Reason.UNSUPPORTED_PROTOCOL_VERSION
                hint = "; try --mqtt-version 3.1.1" if is_old and self._version == 5 else ""
                self.closing = f"the login is refused: {_text(packet.reason, packet.properties)}{hint}"
            else:
                self.is_open, self._broker_limits = True, packet.properties
                self._keep_alive_us = 1_000_000 * min(packet.properties.server_keep_alive or KEEP_ALIVE_S, KEEP_ALIVE_S)
                self._opened(packet)

    def tick(self, uptime_us: int) -> None:
        timeout_us = 2 * self._keep_alive_us if self.is_open else 1_000_000 * LOGIN_S
        if uptime_us - self._heard_us > timeout_us:
            self.closing = f"nothing was heard of the broker for {timeout_us // 1_000_000} s"
            self.is_outage = True
        elif self.is_open and 2 * (uptime_us - self._pinged_us) >= self._keep_alive_us:
            self._pinged_us = uptime_us
            self._write(PingreqPacket())

    @abstractmethod
    def _opened(self, connack: ConnackPacket) -> None: ...

    @abstractmethod
    def _handle(self, packet: Packet, uptime_us: int) -> None: ...


class MqttSource(_MqttEnd, Source):
    """Subscribes to topics in a persistent session, and acknowledges each message when it is on disk.

    Args:
        payloads: Derives the attributes from the payloads.
        expires_s: How long an MQTT 5 broker keeps the session while the link is away.
        epoch_us: The Unix time minus the uptime, to date the messages.
    """

    def __init__(
        self,
        client_id: str,
        version: int,
        topics: Sequence[str],
        payloads: PayloadReader,
        expires_s: int,
        epoch_us: int,
    ) -> None:
        properties = Properties(session_expiry_interval=expires_s, receive_maximum=WINDOW)
        login = ConnectPacket(version=version, client_id=client_id, clean_start=False, keep_alive=KEEP_ALIVE_S)
        super().__init__(replace(login, properties=properties))
        self._topics = topics
        self._payloads = payloads
        self._epoch_us = epoch_us
        self._unacknowledged: list[int] = []  # the packet ids to acknowledge once `arrivals` is on disk
        self._bytes = self._request = 0  # the size of `arrivals`, and the packet id of the latest SUBSCRIBE
        self.hides_retained = version < 5

    def _opened(self, connack: ConnackPacket) -> None:
        if self.owes_retained or not (connack.session_present and self.is_subscribed):
            self._subscribe()

    def request_retained(self) -> None:
        self.owes_retained = True
        if self.is_open:
            self._subscribe()

    def _subscribe(self) -> None:
        handling = 0 if self.owes_retained else 1  # 1 asks for retained messages only if the subscription is new
        requests = (TopicRequest(one, 1, retain_as_published=True, retain_handling=handling) for one in self._topics)
        self._request = self._request % _PACKET_IDS + 1
        self._write(SubscribePacket(self._request, tuple(requests)))

    def _handle(self, packet: Packet, uptime_us: int) -> None:
        if isinstance(packet, PublishPacket):
            self._add_reading(packet, uptime_us)
        elif isinstance(packet, SubackPacket):
            answers = zip(self._topics, packet.reasons, strict=False)
            refused = [f"{topic} ({_text(reason)})" for topic, reason in answers if reason >= Reason.UNSPECIFIED_ERROR]
            self.problem = f"the broker refuses the subscription to {', '.join(refused)}" if refused else ""
            self.is_subscribed = not refused
            self.owes_retained &= packet.packet_id != self._request  # only the latest SUBSCRIBE fulfils it

    def _add_reading(self, packet: PublishPacket, uptime_us: int) -> None:
        if len(self.arrivals) >= ARRIVALS_MAX or self._bytes > ARRIVAL_BYTES_MAX:
            if packet.qos:
                self.closing = "the outbox takes no messages, so the broker must keep them"
            else:
                self.lost += 1
            return
        # The session may still have the subscriptions of an earlier run.
        if any(topic_matches(one, packet.topic) for one in self._topics):
            try:
                publication = publication_of(packet, _LIMITS, self._payloads)
            except ViolationError:
                self.lost += 1
            else:
                self._bytes += len(publication)
                is_replay = packet.retain and self.hides_retained
                self.arrivals.append(Arrival(publication, "", 0, 0, self._epoch_us + uptime_us, is_replay))
        if packet.qos:
            self._unacknowledged.append(packet.packet_id)
        if not self.arrivals:
            self.stored()

    def restore(self, births: bytes | None) -> None:
        self._payloads.sparkplug.changes = {}
        with suppress(msgspec.DecodeError, UnicodeDecodeError):  # the log then reports the undeclared aliases
            self._payloads.sparkplug.restore(msgspec.msgpack.decode(births, type=list[bytes]) if births else ())

    def unsaved_births(self) -> bytes | None:
        sparkplug = self._payloads.sparkplug
        return msgspec.msgpack.encode(sparkplug.records()) if sparkplug.changes else None

    def stored(self) -> None:
        self._payloads.sparkplug.changes = {}
        self.output += map(encode_plain_puback, self._unacknowledged)
        self._unacknowledged, self.arrivals, self._bytes = [], [], 0

    def disconnected(self) -> None:
        super().disconnected()
        self._unacknowledged = []


class MqttDestination(_MqttEnd, Destination):
    """Publishes every reading that it is given, because an MQTT broker does not report what is wanted.

    The key of a retained reading must be its topic; see `key_by_topic`.

    Args:
        origin: The id of the cluster that the readings come from.
        expires_s: How long an MQTT 5 broker keeps the session, whose only use is to show that the broker has its state.
    """

    def __init__(self, client_id: str, version: int, origin: str, expires_s: int = 86_400) -> None:
        login = ConnectPacket(version=version, client_id=client_id, clean_start=False, keep_alive=KEEP_ALIVE_S)
        super().__init__(replace(login, properties=Properties(session_expiry_interval=expires_s)))
        self._origin = (ORIGIN_CLUSTER, origin)
        self._in_flight: dict[int, range | str] = {}
        """The sequence numbers, or the withdrawn key, of each unacknowledged message by packet id, oldest first."""
        self._withdrawals: deque[str] = deque()
        """The keys whose withdrawal waits for the broker's flow control."""
        self._packet_id = self._sent = 0  # the last packet id used, and the last sequence number sent

    def _opened(self, connack: ConnackPacket) -> None:
        self.knows_interest = True
        self.has_lost_session |= not connack.session_present and connack.properties.session_expiry_interval != 0
        if connack.properties.maximum_qos == 0:
            self.closing = "the broker does not support QoS 1"

    def disconnected(self) -> None:
        super().disconnected()
        self.knows_interest, self._sent = False, 0
        self._in_flight.clear()
        self._withdrawals.clear()

    @property
    def credit(self) -> int:
        window = min(self._broker_limits.receive_maximum or WINDOW, WINDOW)
        return window - len(self._in_flight) if self.is_open and self.closing is None else 0

    def send(self, first_sequence: int, readings: Sequence[Reading | None]) -> int:
        sent, credit = 0, self.credit
        while sent < len(readings) and credit:
            reading, sequence = readings[sent], first_sequence + sent
            count = self._send_original(sequence, whole_message(readings, sent))
            if not count:
                count = 1
                if reason := self._send_reading(reading, range(sequence, sequence + 1)):
                    self.refused[sequence] = reason
            sent, credit = sent + count, credit - 1
            self._sent = sequence + count - 1
        self._advance_window()
        return sent

    def _send_original(self, first: int, message: tuple[Content, list[Reading]] | None) -> int:
        """Send an original in place of its readings, and return their number, or 0 if they must be sent alone."""
        if message is None:
            return 0
        original, own = message
        refusal = self._send_reading(replace(own[-1], content=original), range(first, first + len(own)))
        return 0 if refusal else len(own)

    def _send_reading(self, reading: Reading | None, sequences: range) -> str:
        """Send the message that stands for these readings and return "", or return why it is refused."""
        if reading is None:
            return "it may no longer leave"
        if reading.is_withdrawal:  # which `withdraw` sends
            return ""
        packet = self._packet_of(reading)
        if packet.retain and self._broker_limits.retain_available == 0:
            packet, self.not_retained[sequences[0]] = replace(packet, retain=False), "the broker retains nothing"
        return self._publish(packet, sequences)

    def withdraw(self, key: str) -> None:
        if is_topic(key) and self._broker_limits.retain_available != 0:
            self._withdrawals.append(key)
            self._advance_window()
        else:
            self.withdrawn[key] = ""

    def _publish(self, packet: PublishPacket, sequences_or_key: range | str) -> str:
        """Send a message and return "", or return why the broker would not take it."""
        while (packet_id := self._packet_id % _PACKET_IDS + 1) in self._in_flight:
            self._packet_id = packet_id
        try:
            data = encode(replace(packet, packet_id=packet_id), self._version)
        except ViolationError as error:
            return error.text
        if (limit := self._broker_limits.maximum_packet_size) is not None and len(data) > limit:
            return f"the message has {len(data)} bytes, and the broker takes {limit}"
        self._packet_id, self._in_flight[packet_id] = packet_id, sequences_or_key
        self.output.append(data)
        return ""

    def _handle(self, packet: Packet, uptime_us: int) -> None:
        del uptime_us
        if isinstance(packet, PubackPacket) and packet.packet_id in self._in_flight:
            sequences_or_key = self._in_flight.pop(packet.packet_id)
            reason = _text(packet.reason, packet.properties) if packet.reason >= Reason.UNSPECIFIED_ERROR else ""
            if isinstance(sequences_or_key, str):
                self.withdrawn[sequences_or_key] = reason
            elif reason:
                self.refused |= dict.fromkeys(sequences_or_key, reason)
            self._advance_window()

    def _advance_window(self) -> None:
        """Send the withdrawals that fit into the window, and update `acknowledged`."""
        while self._withdrawals and self.credit:
            key = self._withdrawals.popleft()
            empty = PublishPacket(key, b"", qos=1, retain=True, properties=Properties(user_property=(self._origin,)))
            if reason := self._publish(empty, key):
                self.withdrawn[key] = reason
        oldest = next((one[0] for one in self._in_flight.values() if isinstance(one, range)), self._sent + 1)
        self.acknowledged = max(self.acknowledged, oldest - 1)

    def _packet_of(self, reading: Reading) -> PublishPacket:
        """Return a reading as an MQTT message. One that has no raw payload becomes JSON."""
        topic, payload = message_of(reading.attributes, reading.publisher or _UNNAMED)
        content, valid_ms = reading.content or Content(payload=payload), reading.valid_for_ms
        expires_s = -(-valid_ms // 1000) if 0 < valid_ms < UNTIL_UNPUBLISHED else content.expires_s
        properties = Properties(
            payload_format_indicator=None if content.is_text is None else int(content.is_text),
            message_expiry_interval=None if expires_s is None else min(expires_s, (1 << 32) - 1),
            content_type=content.content_type,
            response_topic=content.response_topic,
            correlation_data=content.correlation_data,
            user_property=(*(pair for pair in content.user_property if pair != self._origin), self._origin),
        )
        return PublishPacket(topic, content.payload, qos=1, retain=bool(valid_ms), properties=properties)


def key_by_topic(reading: Reading) -> None:
    """Give a retained reading the key under which an MQTT broker retains it, which is its topic."""
    if reading.valid_for_ms or reading.key:
        topic = reading.attributes.get("topic")
        reading.key = topic if is_topic(topic) else topic_of_client(reading.publisher or _UNNAMED)
