"""Keeps the retention of one cluster from deleting what another cluster would keep in the same log or table.

    FOLDER/retention-KEY        a cluster's limits, and until when they apply
    FOLDER/probe                asks a running cluster to renew its lease now

A container that has lost its data directory looks like a second cluster with a copied configuration, so both may
continue a log. Each cluster therefore publishes its retention as a lease, and renews it while it runs. Data are deleted
only if every current lease would delete them. A successor with the same limits is thus not held up at all, and one with
lower limits only until the former lease ends.

Two clusters must never write a log at once, so a successor first probes for a running one. Unlike a heartbeat, a probe
needs neither equal clocks nor writes while the cluster is idle.
"""

import errno
import math
import socket
import time
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from cluster.output.disk import Disk, write_shared

LEASE_S = 7 * 86_400
"""How long a cluster's retention applies after it was last seen. It may only be stopped, as over a weekend."""
UNKNOWN_S = 86_400
"""How long everything is kept for a cluster whose release publishes no lease. Meanwhile, the data only grow."""
RENEW_S, READ_S = 3600, 60
PROBE_S = 12.0
"""How long a starting cluster waits for an answer to its probe. A running one looks for it every five seconds."""
_PREFIX, _PROBE = "retention-", "probe"


class Lease(msgspec.Struct, frozen=True):
    host: str
    until_s: float
    limits: dict[str, float]
    """The retention settings that are set, by name. Without any, everything is kept."""


class Leases:
    """The leases in a folder, as one cluster sees them. The methods raise OSError.

    Args:
        key: Identifies this cluster. With "", it respects all leases, and publishes none.
        limits: This cluster's retention settings.
    """

    def __init__(self, disk: Disk, folder: str, key: str, limits: Mapping[str, float | None]) -> None:
        self._disk = disk
        self._folder = folder
        self._key = key
        self._limits = {name: limit for name, limit in limits.items() if limit is not None}
        self._others: dict[str, Lease] = {}
        self._renewed_s = self._read_s = -math.inf  # monotonic

    def begin(self, former_host: str | None) -> None:
        """Publish the lease of a starting cluster, and delete those of others that have ended or are redundant.

        Args:
            former_host: The machine of the cluster that wrote here last, unless that was this cluster.
        """
        now_s, kept = time.time(), []
        if former_host is not None and not self._names():
            self._write(_PREFIX + "unknown", Lease(former_host, now_s + UNKNOWN_S, {}))
        self.renew()
        for path, lease in sorted(self._read().items(), key=lambda item: -item[1].until_s):
            if lease.until_s <= now_s or lease.limits in kept:
                self._disk.remove(path)
            kept.append(lease.limits)

    def renew(self) -> None:
        """Extend this cluster's lease, if that is due."""
        if self._key and time.monotonic() - self._renewed_s >= RENEW_S:
            self._write(_PREFIX + self._key, Lease(socket.gethostname(), time.time() + LEASE_S, self._limits))
            self._renewed_s = time.monotonic()

    def answer_probe(self) -> None:
        """Show a starting cluster that this one runs, if it has asked."""
        try:
            # Not `size`: on S3, that follows its request for a missing object with a listing, which costs far more.
            self._disk.read(probe := f"{self._folder}/{_PROBE}")
        except FileNotFoundError:
            return
        self._renewed_s = -math.inf
        self.renew()
        self._disk.remove(probe)

    def probe(self) -> str | None:
        """Return the machine of another cluster that is running. Takes PROBE_S if one with a lease has stopped."""
        if not (before := self.others(time.time())):
            return None
        deadline_s = time.monotonic() + PROBE_S
        self._write(_PROBE, None)
        while time.monotonic() < deadline_s:
            time.sleep(PROBE_S / 50)
            for path, lease in self._read().items():
                if lease != before.get(path, lease):
                    return lease.host
        self._disk.remove(f"{self._folder}/{_PROBE}")
        return None

    def others(self, now_s: float) -> dict[str, Lease]:
        """Return the current leases of other clusters, by path."""
        if time.monotonic() - self._read_s >= READ_S:
            self._others, self._read_s = self._read(), time.monotonic()
        return {path: lease for path, lease in self._others.items() if lease.until_s > now_s}

    def describe(self, path: str, lease: Lease) -> str:
        """Return the operator's explanation of a lease that keeps data."""
        until = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(lease.until_s))
        return (
            f"a cluster on {lease.host} has written there too, and may still run; its retention applies until at least "
            f"{until}, or until you delete {self._disk}/{path}"
        )

    def _names(self) -> list[str]:
        return [name for name in self._disk.names(self._folder) if name.startswith(_PREFIX)]

    def _read(self) -> dict[str, Lease]:
        found = {}
        for path in (f"{self._folder}/{name}" for name in self._names() if name != _PREFIX + self._key):
            with suppress(FileNotFoundError, msgspec.DecodeError):
                found[path] = msgspec.json.decode(self._disk.read(path), type=Lease)
        return found

    def _write(self, name: str, lease: Lease | None) -> None:
        try:
            write_shared(self._disk, self._folder, name, msgspec.json.encode(lease))
        except OSError as error:  # a cluster must start on a full disk, which its retention then frees
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
