"""Builds the MQTT payload reader from the configuration."""

from __future__ import annotations

from cluster.config import Config
from cluster.mqtt.payloads import PayloadReader, PayloadRule


def payload_reader(config: Config) -> PayloadReader:
    """Return the reader for the configured rules and limits. Raises ConfigError for an invalid rule."""
    rules = tuple(PayloadRule(one.topic, one.root, one.value) for one in config.mqtt.payloads)
    return PayloadReader(rules, config.client_limits.attributes, config.client_limits.string_bytes)
