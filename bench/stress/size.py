"""The sizes of the cases."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Size:
    """The defaults are the full size. `command.py` describes the cases."""

    file_bytes: int = 1_000_000
    file_sessions: int = 10_000
    readings: int = 100
    offline_sessions: int = 5000
    subscribers: int = 1000
    budget_bytes: int | None = None
    """The setting `durable.total_bytes`, or None for its default."""
    absence_s: float = 60.0
    alarms: int = 450
    storm_devices: int = 1900
    storm_s: float = 30.0
    """Long enough for paho to time out, which takes two of its keep-alive periods."""
    paho_messages: int = 3000
    uploads: int = 300
    upload_bytes: int = 2_900_000
    upload_spare_mb: int = 700
    fleet_devices: int = 150
    fleet_s: float = 2.0
    """How long two fleets flood in one turn."""


FULL = Size()
SMALL = Size(
    file_bytes=200_000,
    file_sessions=40,
    readings=5,
    offline_sessions=20,
    subscribers=10,
    budget_bytes=16 << 20,
    absence_s=0.5,
    alarms=20,
    storm_devices=10,
    storm_s=1.2,
    paho_messages=100,
    uploads=5,
    fleet_devices=5,
    fleet_s=0.2,
)
