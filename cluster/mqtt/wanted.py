"""The wanted flag, by which an MQTT device learns whether anybody subscribes to what it publishes.

Subscribing to `$kittiwake/wanted/TOPIC` announces a source of messages with that topic and any other attributes. The
device then gets `1` or `0`, as if retained, and each change. The subscription itself matches nothing, so it needs no
permission to receive, and exists only so that a persistent session stores it.
"""

from cluster.helpers.empty import NO_DICT
from cluster.language.printer import literal_text
from cluster.mqtt.link import MqttLink
from cluster.mqtt.packets import Properties, PublishPacket
from cluster.mqtt.topics import WANTED_TOPICS
from cluster.wire.frames import Advertise, InterestChanged, InterestHeard, Unadvertise


class WantedFlags:
    """The sources of one MQTT client. Each has the number of its subscription."""

    __slots__ = ("_flags", "_link", "_version")

    def __init__(self, link: MqttLink) -> None:
        self._link = link
        self._version = 0  # counts announcements
        self._flags: dict[int, tuple[int, PublishPacket, bool]] = NO_DICT
        """For each source: its version, its last packet (at first without a payload), and Retain As Published."""

    def open(self, number: int, topic: str, identifier: int, *, retain_as_published: bool) -> None:
        """Announce the source of a subscription to the flag `topic`, or announce it again."""
        properties = Properties(subscription_identifier=(identifier,) if identifier else ())
        packet = PublishPacket(topic, b"", 0, True, properties=properties)
        self._announce(number, packet, retain_as_published)

    def relocated(self) -> None:
        """Announce the sources at another connection point. The device gets only the flags that change."""
        for number, (_, packet, retain_as_published) in list(self._flags.items()):
            self._announce(number, packet, retain_as_published)

    def _announce(self, number: int, packet: PublishPacket, retain_as_published: bool) -> None:
        self._version += 1
        self._flags = self._flags or {}
        self._flags[number] = self._version, packet, retain_as_published
        filter = f"topic == {literal_text(packet.topic.removeprefix(WANTED_TOPICS))}"
        # There is no lease: the device notices a lost connection by its keep-alive.
        self._link.to_broker.append(Advertise(number, filter, others=True, lease_ms=0, version=self._version))

    def close(self, number: int) -> None:
        if self._flags.pop(number, None) is not None:
            self._link.to_broker.append(Unadvertise(number))

    def changed(self, frame: InterestChanged) -> PublishPacket | None:
        """Return the packet that reports a change of interest, or None if the flag stays as it is."""
        if frame.number not in self._flags:
            return None
        version, last, retain_as_published = self._flags[frame.number]
        if version != frame.version:  # the frame is about an announcement that has been replaced
            return None
        if frame.round:  # the broker asks for a confirmation
            self._link.to_broker.append(InterestHeard(frame.number, frame.round))
        payload = b"1" if frame.wanted else b"0"
        if payload == last.payload:
            return None
        retain = retain_as_published or not last.payload
        packet = PublishPacket(last.topic, payload, 0, retain, properties=last.properties)
        self._flags[frame.number] = frame.version, packet, retain_as_published
        return packet
