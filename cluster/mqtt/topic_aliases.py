"""The topic aliases that the broker assigns in the PUBLISH packets to one client."""

from msgspec.structs import replace

from cluster.mqtt.packets import PublishPacket

ALIAS_BYTES = 1 << 20
"""Memory limit for one client's topic aliases, enough for about 8,000 typical topics. Further topics get no alias."""

_ALIAS_OVERHEAD_BYTES = 100


class TopicAliases:
    __slots__ = ("_by_topic", "_bytes", "_maximum")

    def __init__(self, maximum: int) -> None:
        self._maximum = maximum
        self._by_topic: dict[str, int] = {}
        self._bytes = 0

    def apply(self, packet: PublishPacket) -> PublishPacket:
        """Replace a known topic by its alias, or propose an alias for a new topic."""
        if alias := self._by_topic.get(packet.topic):
            return replace(packet, topic="", properties=replace(packet.properties, topic_alias=alias))
        if len(self._by_topic) < self._maximum and self._bytes < ALIAS_BYTES:
            return replace(packet, properties=replace(packet.properties, topic_alias=len(self._by_topic) + 1))
        return packet

    def sent(self, packet: PublishPacket) -> None:
        """Record a proposed alias. `apply` cannot, because the client never sees a packet that is too large."""
        if packet.topic and (alias := packet.properties.topic_alias):
            self._by_topic[packet.topic] = alias
            self._bytes += len(packet.topic.encode()) + _ALIAS_OVERHEAD_BYTES
