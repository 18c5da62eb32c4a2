"""Applies a reloaded configuration to a connection point that has clients.

The parts, sessions and queues keep references to the sections with limits, and read a limit whenever they enforce it.
A connection point therefore has its own copy of these sections, and a reload overwrites their values in place.
"""

from collections.abc import Callable

import msgspec
from msgspec.structs import force_setattr, replace

from cluster.config import Config
from cluster.config.changes import LIVE_LIMITS, with_changes
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.connection_point.parts import Parts
from cluster.messages import COORDINATOR_PEER, Reload, Reloaded, Send


def with_own_limits(config: Config) -> Config:
    """Return the configuration with copies of the sections that a reload overwrites."""
    return replace(config, **{section: replace(getattr(config, section)) for section in LIVE_LIMITS})


class Reloading:
    """The configuration in effect at a connection point.

    Args:
        shared: The result of `with_own_limits`, with which the parts were constructed.
    """

    def __init__(self, shared: Config, parts: Parts) -> None:
        self._shared = shared
        self._parts = parts
        self.config = shared
        self.fit: Callable[[Config], Config] = lambda config: config
        """Lowers the limits to what the operating system allows."""

    def apply(self, message: Reload) -> None:
        parts = self._parts
        config = self.config = self.fit(with_changes(self.config, msgspec.json.decode(message.changes)))
        for section, names in LIVE_LIMITS.items():
            for name in names:
                force_setattr(getattr(self._shared, section), name, getattr(getattr(config, section), name))
        parts.payloads.adopt_rules(payload_reader(config))
        parts.replays.sinks = config.sinks
        parts.resident_sessions.usage.adjust()
        parts.rule_runner.budgets.set_limits(config.folding)
        parts.notification_intake.rule_keys = config.folding.keys
        for session in parts.table.sessions.values():
            if session.durable is None:
                session.outbox.grow(config.flow.queue_messages, config.flow.queue_bytes)
        parts.table.touched.update(parts.table.sessions)  # a larger queue may release blocked publishers
        parts.out.append(Send(COORDINATOR_PEER, Reloaded(message.version)))
