"""Compares what the devices have sent with what the subscribers have received."""

from array import array
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from bench.overload.mqtt.case import no2_of
from bench.sweep.devices import RANGE

NUMBER_BITS = 24
"""A reading's key is `device << NUMBER_BITS | number`."""


class Sent(NamedTuple):
    """One device's side of the ledger."""

    qos: int
    sent: int
    acknowledged: int
    interrupted: Sequence[range] = ()
    """The readings that were unacknowledged at each disconnect. With QoS 1 they may repeat, with QoS 0 be lost."""


class Received(NamedTuple):
    """One subscriber's side of the ledger."""

    keys: Sequence[int]
    """The readings in the order of their arrival."""
    resent: Sequence[int] = ()
    """The readings that arrived with the DUP flag after a reconnect."""


class Curve(NamedTuple):
    """A cumulative count over time."""

    times: array[float]
    counts: array[int]

    def add(self, time_s: float, count: int) -> None:
        self.times.append(time_s)
        self.counts.append(count)

    def rate(self, begin: float, end: float) -> float:
        first, last = np.interp([begin, end], self.times, self.counts)
        return float(last - first) / (end - begin)


def audit(devices: Sequence[Sent], subscribers: Sequence[Received], *, is_shared: bool = False) -> dict[str, int]:
    """Count the readings that were missed, duplicated, reordered or unexpected, and those that a reconnect excuses.

    Args:
        is_shared: Whether any subscriber may receive a reading. Otherwise the reading's value selects one.
    """
    sent = np.array([device.sent for device in devices])
    starts = np.cumsum(sent) - sent
    arrivals = np.zeros(sent.sum(), np.int32)
    is_owed, may_repeat, may_be_lost = (np.zeros(len(arrivals), bool) for _ in range(3))
    for device, start in zip(devices, starts, strict=True):
        is_owed[start : start + (device.acknowledged if device.qos else device.sent)] = True
        for numbers in device.interrupted:
            (may_repeat if device.qos else may_be_lost)[start + numbers.start : start + numbers.stop] = True
    unexpected = out_of_order = 0
    for position, subscriber in enumerate(subscribers):
        keys = np.asarray(subscriber.keys, np.int64)
        source, number = keys >> NUMBER_BITS, keys & (1 << NUMBER_BITS) - 1
        is_valid = (source < len(sent)) & (number < sent.take(source, mode="clip"))
        if not is_shared:
            is_valid &= no2_of(source, number, len(subscribers)) // RANGE == position
        unexpected += int((~is_valid).sum())
        keys, source = keys[is_valid], source[is_valid]
        rows = starts[source] + number[is_valid]
        arrivals += np.bincount(rows, minlength=len(arrivals))
        may_repeat[rows[np.isin(keys, subscriber.resent)]] = True
        first = np.sort(np.unique(rows, return_index=True)[1])
        by_device = rows[first][np.argsort(source[first], kind="stable")]
        out_of_order += int((by_device < np.maximum.accumulate(by_device)).sum())
    is_missing, repeats = is_owed & (arrivals == 0), np.maximum(arrivals - 1, 0)
    return {
        "owed": int(is_owed.sum()),
        "missed": int((is_missing & ~may_be_lost).sum()),
        "duplicates": int(repeats[~may_repeat].sum()),
        "out_of_order": out_of_order,
        "unexpected": unexpected,
        "unacknowledged": int((~is_owed).sum()),
        "repeated_at_reconnect": int(repeats[may_repeat].sum()),
        "qos_0_lost_at_reconnect": int((is_missing & may_be_lost).sum()),
    }


def worst_lag_s(acknowledged: Curve, delivered: Curve, begin: float) -> float:
    """Return the longest time by which the delivered count trailed the acknowledged count, from `begin` on.

    A missed reading counts as lag until the last delivery.
    """
    times, counts = np.asarray(delivered.times), np.asarray(delivered.counts)
    is_measured = (times >= begin) & (counts < min(counts[-1], acknowledged.counts[-1]))
    oldest_waiting = np.searchsorted(acknowledged.counts, counts[is_measured], side="right")
    return float((times[is_measured] - np.asarray(acknowledged.times)[oldest_waiting]).max(initial=0.0))
