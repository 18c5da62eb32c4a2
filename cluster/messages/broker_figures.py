"""Connection points ask each other for their parts of what MQTT clients find below `$SYS`; both travel in a Relay."""

from __future__ import annotations

import msgspec


class AskBrokerFigures(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=40, gc=False):
    """The receiver is to answer with BrokerFigures."""


class BrokerFigures(msgspec.Struct, frozen=True, array_like=True, tag_field="content", tag=41, gc=False):
    """The sender's own figures, by their topics behind `$SYS/broker/`."""

    figures: dict[str, int]


AboutFigures = AskBrokerFigures | BrokerFigures
