"""Simulated clusters, the lines to them, and a process that runs an uplink. Everything shares one clock."""

import contextlib
import sqlite3
import weakref
from collections import deque
from itertools import count
from pathlib import Path
from types import SimpleNamespace

from actors.broker.storage.checksums import keep_totals, seal
from actors.broker.storage.commit_records import CommitRecord
from actors.broker.storage.database import transaction
from actors.broker.uplink.outbox_file import LAYOUT, OutboxFile
from cluster.config import config_from
from cluster.messages import COORDINATOR_PEER, ClientBytes, ClientClosed, ClientConnected
from cluster.testing.assembly import Assembly
from cluster.uplink.dating import Now
from cluster.uplink.machine import Uplink
from cluster.uplink.store import DiskError
from tests.support.cluster.clocks import origins
from tests.support.cluster.crashes import crash_peer

START_US = 1_800_000_000_000_000
STEP_MS = 100


class Clock:
    def __init__(self):
        self.ms = 1000

    @property
    def true_us(self):
        return START_US + 1000 * self.ms


class Broker:
    """A cluster's state machines. `skew_us` is the error of its machine's clock."""

    def __init__(self, clock, nonce="", skew_us=0, origin_ms=None, **sections):
        self.clock, self.skew_us = clock, skew_us
        self.lines = {}
        self._numbers = count(1)
        config = config_from({"timing": {"client_heartbeat_ms": 1000}, **sections})
        self.assembly = Assembly(
            config, self._output, self.wall_us, nonce, now_ms=lambda: clock.ms, origin_ms=origin_ms
        )
        self.step()

    def wall_us(self):
        return self.clock.true_us + self.skew_us

    def open(self, line):
        """Return the (connection point, number) of a new connection, or None if nothing listens."""
        if not self.assembly.serving:
            return None
        key = min(self.assembly.serving), next(self._numbers)
        self.lines[key] = line
        self.assembly.feed(key[0], ClientConnected(key[1], "127.0.0.1"))
        return key

    def write(self, key, data):
        if key in self.lines:
            self.assembly.feed(key[0], ClientBytes(key[1], data, self.wall_us()))

    def close(self, key):
        if self.lines.pop(key, None) is not None:
            self.assembly.feed(key[0], ClientClosed(key[1]))

    def _output(self, peer, number, data):
        if (peer, number) in self.lines:
            self.lines[peer, number].arrive(data)
            if data is None:
                self.lines[peer, number].up.clear()

    def crash(self, layer):
        for peer in [peer for peer in self.assembly.roles if peer.layer == layer]:
            for key in [key for key in self.lines if key[0] == peer]:
                self.lines.pop(key).arrive(None)
            crash_peer(self.assembly, peer)

    def step(self):
        """Let time pass, and run the cluster until it is idle."""
        assembly = self.assembly
        for peer in (COORDINATOR_PEER, *assembly.roles):
            assembly.tick(peer)
        while assembly.lanes or assembly.touched or assembly.unsynced():
            while assembly.lanes:
                assembly.deliver(*next(iter(assembly.lanes)))
            for peer in [] if assembly.touched else assembly.unsynced():
                assembly.sync(peer)
            for peer in sorted(assembly.touched):
                assembly.drain(peer)


class Line:
    """One TCP connection. It keeps the order, and loses what is in flight when it is cut."""

    def __init__(self, broker, delay_ms=0):
        self.broker, self.delay_ms = broker, delay_ms
        self.up, self.down = deque(), deque()
        self.is_silent = False
        self.key = broker.open(self)
        self.is_closed = self.key is None

    def write(self, data):
        self.up.append((self.broker.clock.ms + self.delay_ms, data))

    def arrive(self, data):
        self.down.append((self.broker.clock.ms + self.delay_ms, data))

    def read(self):
        """Pass on what is due in both directions, and return the bytes for the client."""
        now_ms, received = self.broker.clock.ms, b""
        while self.up and self.up[0][0] <= now_ms and not self.is_silent:
            self.broker.write(self.key, self.up.popleft()[1])
        while self.down and self.down[0][0] <= now_ms and not self.is_silent and not self.is_closed:
            data = self.down.popleft()[1]
            self.is_closed = data is None
            received += data or b""
        return received

    def close(self):
        """End the connection. The broker does not notice that if the line is silent."""
        self.is_closed = True
        if not self.is_silent:
            self.broker.close(self.key)


class Killed(BaseException):
    """The process of the uplink dies."""


class MemoryStore(OutboxFile):
    """The real SQL in memory. `fault` makes the next commit that changes anything fail: before, after or disk."""

    def __init__(self):
        self._path = Path("/dev/null/outbox")  # so that no report of damage is written
        database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, database.close)  # it stands for a disk, which outlives the uplink's processes
        database.executescript(LAYOUT.script)
        seal(database, LAYOUT, CommitRecord(1, 1))
        keep_totals(database, LAYOUT)
        self._file = SimpleNamespace(
            connection=database, lock=contextlib.nullcontext(), transaction=lambda: transaction(database)
        )
        self.fault = None
        self.is_full = False
        self.commits = 0  # those that have changed anything

    def lacks_space(self):
        return self.is_full

    def _keep_ballast(self):
        pass

    @contextlib.contextmanager
    def transaction(self):
        changes = self._database.total_changes
        with super().transaction():
            yield
            has_changed = self._database.total_changes > changes
            fault = self.fault if has_changed else None
            if fault == "before":
                raise Killed
            if fault == "disk":
                raise DiskError("outbox: attempt to write a readonly database")
        self.commits += has_changed
        if fault == "after":
            raise Killed

    def backup(self):
        return self._database.serialize()

    def restore(self, backup):
        with contextlib.closing(sqlite3.connect(":memory:")) as copy:  # deserializing would detach the triggers
            copy.deserialize(backup)
            copy.backup(self._database)


class UplinkProcess:
    """Runs an uplink between two brokers, as `actors/broker/uplink/running.py` does.

    Args:
        parts: Returns the settings, route, source, destination and privacy rules for each start.
    """

    def __init__(self, rng, home, upstream, parts):
        self.rng, self.home, self.upstream, self.parts = rng, home, upstream, parts
        self.store = MemoryStore()
        self.delay_ms = 0
        self.is_cut = False
        self.on_write = lambda line, data: None
        """Sees everything that is written to the line upstream."""
        self.boots, self.booted_ms = 1, home.clock.ms - origins(rng)()
        self.lines = {}
        self.machine = None
        self.restart()

    @property
    def now(self):
        return Now(1000 * (self.home.clock.ms - self.booted_ms), self.home.wall_us())

    def restart(self):
        for line in self.lines.values():
            line.close()
        self.lines, self.store.fault = {}, None
        self.machine = Uplink(
            self.store, *self.parts(), instance=self.rng.getrandbits(63), boot_id=str(self.boots), now=self.now
        )

    def cut(self, *, silently=False):
        """Break the line upstream until `is_cut` is reset."""
        self.is_cut = True
        if line := self.lines.get(self.machine.destination):
            line.is_silent = silently
            line.close() if not silently else None

    def ends(self):
        return (self.machine.source, self.home), (self.machine.destination, self.upstream)

    def step(self):
        """Exchange bytes with both brokers, and take a turn. Raises Killed."""
        machine, uptime_us = self.machine, self.now.uptime_us
        for end, broker in self.ends():
            line, is_upstream = self.lines.get(end), broker is self.upstream
            if line is not None and (line.is_closed or end.closing is not None):
                self.lines.pop(end).close()
                machine.disconnected(end)
            elif line is not None:
                if data := line.read():
                    end.received(data, uptime_us)
                end.tick(uptime_us)
            elif not (is_upstream and self.is_cut):
                self.lines[end] = Line(broker, self.delay_ms if is_upstream else 0)
                machine.disconnected(end)
                end.connected("", "", uptime_us)
        while machine.turn(self.now) and self.rng.random() < 0.9:
            pass
        for end, line in self.lines.items():
            if end.output and end.closing is None:
                line.write(data := b"".join(end.output))
                if end is machine.destination:
                    self.on_write(line, data)
            end.output.clear()
