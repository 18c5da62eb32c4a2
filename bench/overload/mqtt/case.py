"""The parameters of one run, and the readings that the devices send."""

from dataclasses import dataclass
from typing import Any

from bench.sweep.devices import RANGE

LIGHT_DEVICES = 20
ALARM_PERIOD_S = 2.0
SILENT_S = 10
CONDITIONS = {
    "hot": "temperature is number then when temperature > 30 per topic",
    "quiet": f"temperature is number then silent {SILENT_S}s per topic",
}
READING = b'{"id":1%05d,"n":1%07d,"no2":1%04d,"temperature":%d.5,"humidity":48.25,"ok":true}'
"""Each number has a leading 1, which gives it a fixed width and position."""
DEVICE_BASE, NUMBER_BASE, NO2_BASE = 100_000, 10_000_000, 10_000
DEVICE_AT, NUMBER_AT = 7, 18
"""The offsets of the device's five digits and of the sequence number's seven digits."""


@dataclass(frozen=True)
class Case:
    """The options of one run. `command.py` documents each."""

    devices: int = 1900
    window: int = 20
    qos: int = 1
    subscribers: int = 1
    subscriber_window: int = 100
    subscriber_qos: int = 1
    clean: bool = False
    shared: bool = False
    tls: bool = False
    grow: bool = False
    edge: bool = False
    extra: str | None = None
    factor: float = 3.0
    seconds: float = 120.0
    calibrate: float = 3.0
    capacity: float | None = None
    drain: float = 300.0

    @property
    def moves_disconnect(self) -> bool:
        """Whether the broker may disconnect clients, because a TLS connection cannot move to another process."""
        return self.grow and self.tls


def no2_of(device: Any, number: Any, subscribers: int) -> Any:
    """Return the value that selects a reading's subscriber, for integers or arrays of them."""
    return (device * 31 + number * 7919) % (RANGE * subscribers)


def alarm_due_s(light_device: int, number: int) -> float:
    """Return when a light device's reading is due, counted from the start of the load."""
    return (number + light_device / LIGHT_DEVICES) * ALARM_PERIOD_S
