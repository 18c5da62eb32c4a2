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


FULL = Size()
SMALL = Size(file_bytes=200_000, file_sessions=40, readings=5, offline_sessions=20, subscribers=10)
