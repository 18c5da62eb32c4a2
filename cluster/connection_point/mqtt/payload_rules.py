"""Builds the MQTT payload reader from the configuration."""

from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from cluster.config import Config
from cluster.config.mqtt_limits import mqtt_limits
from cluster.errors import ConfigError
from cluster.mqtt.link import MqttSettings
from cluster.payloads.devices import DeviceTable
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule


def payload_reader(config: Config, clock: Callable[[], float] | None = None) -> PayloadReader:
    """Return the reader for the configured rules, devices and limits. Raises ConfigError for an invalid rule.

    Args:
        clock: Returns the Unix time at which the current message arrived.
    """
    rules = tuple(PayloadRule(**msgspec.structs.asdict(one)) for one in config.mqtt.payloads)
    devices, limits = config.mqtt.devices, config.client_limits
    if isinstance(devices, str) or (devices is not None and not (devices.key and devices.rows)):
        raise ConfigError("mqtt.devices needs a file, or a key and rows")
    table = None if devices is None else DeviceTable(devices.key, devices.rows)
    if table is not None and devices is not None and devices.second_key:
        table = table.with_second_key(devices.second_key)
    publication_bytes = MqttSettings(packet_bytes=mqtt_limits(config).packet_bytes).publication_bytes
    return PayloadReader(rules, limits.attributes, limits.string_bytes, publication_bytes, table, clock)


def topic_reader(config: Config) -> PayloadReader:
    """Return a reader for checking publications that have no MQTT payload. It does not need the file of devices."""
    return payload_reader(replace(config, mqtt=replace(config.mqtt, devices=None)))
