"""Relayed messages with which connection points collect each other's statistics for MQTT's `$SYS` topics."""

import msgspec


class AskBrokerMetrics(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=40, gc=False):
    """Request another connection point's `$SYS` statistics."""


class BrokerMetrics(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=41, gc=False):
    """One connection point's statistics, keyed by their topic under `$SYS/broker/`."""

    values: dict[str, int]


AboutMetrics = AskBrokerMetrics | BrokerMetrics
