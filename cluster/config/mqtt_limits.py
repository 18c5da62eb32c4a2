"""Derives the size and time limits of MQTT clients from the configuration.

The defaults of `client_limits` suit the SDK, and are too tight for devices: firmware sends device lists of megabytes,
and modems stall for seconds. So MQTT has its own defaults, which apply unless the operator has changed `client_limits`.
"""

from typing import NamedTuple

from cluster.config.sections import ClientLimits, Config

PACKET_BYTES = 3_000_000
"""The default maximum size of an MQTT packet.

A payload of this size still fits in a subscriber's default queue after base64 encoding.
"""
TIMEOUT_MS = 60_000
FORWARDING_BYTES = 32 << 10
"""The space in a frame for what the encoding and an uplink add to a message."""


class MqttLimits(NamedTuple):
    packet_bytes: int
    login_ms: int
    """Time allowed between opening the socket and CONNECT."""
    partial_packet_ms: int
    """How long a client may send nothing in the middle of a packet."""
    forwarded_frame_bytes: int
    """The maximum size of a frame from an uplink or link, which must hold the largest message in base64."""


def mqtt_limits(config: Config) -> MqttLimits:
    """Return the limits that apply to MQTT clients."""
    limits, defaults = config.client_limits, ClientLimits()
    packet_bytes = limits.frame_bytes * 3 // 4  # base64 turns 3 bytes into 4
    if limits.frame_bytes >= defaults.frame_bytes:  # the operator has not lowered the limit
        packet_bytes = max(packet_bytes, PACKET_BYTES)
    return MqttLimits(
        packet_bytes,
        TIMEOUT_MS if limits.login_ms == defaults.login_ms else limits.login_ms,
        TIMEOUT_MS if limits.partial_frame_ms == defaults.partial_frame_ms else limits.partial_frame_ms,
        packet_bytes * 4 // 3 + FORWARDING_BYTES if packet_bytes >= PACKET_BYTES else limits.frame_bytes,
    )
