"""Packs a round of device readings into one run, which access points and matchers forward without decoding it.

A *round* is the single readings (`Run.is_single_reading`) that a connection point accepts between two RoundEnded
events, usually in one poll of the devices' sockets. Each reading keeps its publisher's name, instance and sequence
number, so `unpacked` restores exactly the runs that were packed.
"""

from collections.abc import Iterable, Sequence
from operator import attrgetter

import msgspec

from cluster.helpers import fast_paths
from cluster.messages import Run

PACKED_FROM = 4
"""The smallest number of readings that costs less to pack and unpack than to forward as separate runs."""

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Run]).decode
_is_reading = attrgetter("is_single_reading")
_latest: tuple[bytes, Sequence[Run]] = b"", ()
"""The round that this process has packed last, and its runs. A worker's own exit point need not decode it."""


def are_readings(runs: Iterable[Run]) -> bool:
    return all(map(_is_reading, runs))


def packed(runs: Sequence[Run]) -> list[Run]:
    """Return one run that stands for all of `runs` if they are a round of readings, and otherwise `runs`."""
    global _latest
    if len(runs) < PACKED_FROM or not fast_paths.ENABLED or not are_readings(runs):
        return list(runs)
    readings = _encode(runs)
    _latest = readings, tuple(runs)
    # The run has no publisher, instance, client or sequence number of its own, and takes the middle reading's time.
    return [Run("", 0, 0, 0, len(runs), runs[len(runs) // 2].time_us, home=runs[0].home, readings=readings)]


def unpacked(runs: list[Run]) -> list[Run]:
    """Return `runs` with each packed round replaced by the runs of its readings."""
    if len(runs) == 1:
        return _runs_of(runs[0].readings) if runs[0].readings else runs
    return [one for run in runs for one in (_runs_of(run.readings) if run.readings else (run,))]


def _runs_of(readings: bytes) -> list[Run]:
    encoded, runs = _latest
    return list(runs) if readings is encoded else _decode(readings)
