"""The load generator, which finds a broker's capacity by keeping a fixed duration of work in flight.

It sends steadily, at up to twice the recent completion rate. Filling a window at once would create one large batch,
which the layers would process one after another instead of in parallel.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import random
import selectors
import signal
import socket
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence

import numpy as np

from bench.common.process import process_tree, started_at
from bench.sweep.clients import Clients, SweepError
from bench.sweep.devices import Devices
from bench.sweep.processes import TIMEOUT_S, connect
from bench.sweep.trial import RAMP, Round, Trial
from bench.throttle import processor_s
from cluster.messages import Peer

STEP_S = 0.0005
SAMPLE_S = 0.005
AT_ONCE = 400
"""The number of concurrent logins, and of concurrent first readings at each connection point."""
BEFORE_MOVES_S, AFTER_MOVES_S = (5, 35), (20, 12)
"""The interval of a device's readings during `settle`, and the time without a move that ends it."""
SETTLE_LIMIT_S = 900


class Generator:
    """Connects the clients to the addresses in turn, and measures the processes `pids`. Raises SweepError."""

    def __init__(
        self, trial: Trial, clients: Clients | Devices, addresses: Sequence[str], pids: Mapping[Peer, int]
    ) -> None:
        self._trial, self._clients, self._pids = trial, clients, pids
        self.logins: dict[str, float] = {}
        self._selector = selectors.DefaultSelector()
        self._sockets: list[socket.socket] = []
        # Shuffle the publishers, or consecutive ones would always use the same access point at the same time.
        self._turns = deque(random.Random(1).sample(clients.publishers, len(clients.publishers)))
        self._rate, self._suspended_ns, self._factor = 0.0, 0, 1
        if trial.factor > 1:  # in real time, the ticks of many processes would leave little CPU time for the setup
            self._set_clock(time.monotonic_ns(), min(trial.factor // 2, max(trial.size.connection_points // 4, 4)))
        # SDK clients log in singly, because their session numbers select their access points.
        at_once = AT_ONCE if trial.is_mqtt else 1
        for client in clients.everyone:
            self._sockets.append(connection := connect(addresses[client % len(addresses)]))
            connection.sendall(clients.hello(client))
            self._selector.register(connection, selectors.EVENT_READ, client)
            self._receive_until(lambda: len(self._sockets) - len(clients.sessions) < at_once)
        self._receive_until(lambda: len(clients.sessions) == len(self._sockets))

    def prime(self) -> None:
        """Let every publisher send once, and derive a first estimate of the capacity from the CPU time."""
        before, count = np.array(self._used_s()), len(self._turns)
        at_once = AT_ONCE * self._trial.size.connection_points
        for first in range(0, count, at_once):
            for _ in range(min(at_once, count - first)):
                self._publish()
            self._receive_until(lambda: self._clients.is_settled)
        self._rate = count * self._clients.step / float(max(self._used_s() - before))

    def settle(self, clients_moved: Callable[[], int]) -> None:
        """Send a light, steady load until the cluster has stopped moving devices."""
        if self._trial.factor > 1:  # most of this is waiting for the cluster's timers
            self._set_clock(time.monotonic_ns(), max(self._trial.size.cores // 8, 1))
        began_s = moved_s = time.monotonic()
        moved, (interval_s, quiet_s) = clients_moved(), BEFORE_MOVES_S
        while (now_s := time.monotonic()) < moved_s + quiet_s:
            if now_s > began_s + SETTLE_LIMIT_S:
                raise SweepError(f"devices are still moving after {SETTLE_LIMIT_S} s")
            for _ in range(-(-len(self._turns) // interval_s)):
                self._publish()
            self._receive_until(lambda: self._clients.is_settled)
            moved_s += max(time.monotonic() - now_s - 1, 0)  # a busy machine needs longer for the same readings
            time.sleep(max(now_s + 1 - time.monotonic(), 0))
            if moved != (moved := clients_moved()):
                moved_s, (interval_s, quiet_s) = time.monotonic(), AFTER_MOVES_S
        summary = f"{moved} moves for {len(self._turns)} devices, settled after {now_s - began_s:.0f} s"
        print(f"{self._trial.size.name}: {summary}", file=sys.stderr)

    def suspend(self) -> None:
        """Stop a slowed cluster and its time until its next round, so that its ticks do not disturb other sizes."""
        if self._trial.factor > 1:
            self._signal(signal.SIGSTOP)
            self._suspended_ns = time.monotonic_ns()

    def resume(self) -> None:
        if self._trial.factor > 1:
            self._set_clock(self._suspended_ns, self._trial.factor)
            self._signal(signal.SIGCONT)

    @property
    def published(self) -> int:
        return self._clients.published

    def round(self) -> Round:
        """Measure the throughput once, and check the deliveries."""
        clients = self._clients
        published, notifications = clients.published, clients.notifications
        samples = np.array(self._saturate())
        self._receive_until(lambda: clients.is_settled)
        clients.check()
        # Completions arrive in bursts, so a linear fit is more stable than the difference of two samples.
        self._rate, *cores = np.polyfit(samples[:, 0], samples[:, 2:], 1)[0].tolist()
        process_us: dict[str, list[float]] = {}
        for peer, own in zip(self._pids, cores, strict=True):
            process_us.setdefault(peer.layer, []).append(1e6 * own / self._rate)
        each = (clients.notifications - notifications) / (clients.published - published)
        return Round(self._rate, process_us, each, 1e3 * float(samples[:, 1].mean()) / self._rate, logins=self.logins)

    def _saturate(self) -> list[list[float]]:
        """Return samples of [time, publications in flight, completed publications, CPU time of each process...]."""
        clients, seconds, flight_s = self._clients, self._trial.round_s, self._trial.flight_s
        samples: list[list[float]] = []
        began, now_s, sample_s, rate, owed = time.monotonic(), 0.0, RAMP * seconds, self._rate, 0.0
        while now_s < seconds or samples[0][2] == samples[-1][2]:
            time.sleep(STEP_S)
            before, before_s = clients.completed, now_s
            self._receive(0)
            now_s, flight = time.monotonic() - began, clients.published - clients.completed
            step_s = now_s - before_s
            if now_s > flight_s:  # a moving average, from when the first publications are due
                rate += (clients.completed - before - rate * step_s) / (2 * flight_s + step_s)
            if now_s >= sample_s:
                samples.append([now_s, flight, clients.completed, *self._used_s()])
                sample_s = now_s + SAMPLE_S
                self._check_progress(began + seconds)
            # This equals `rate` when `flight_s` of work is in flight, and falls to zero at 1.5 times as much.
            owed += min(step_s, flight_s / 4) * min(max(3 * rate - 2 * flight / flight_s, 0), 2 * rate)
            count, owed = divmod(owed, clients.step)
            for _ in range(max(int(count), not flight)):
                self._publish()
        return samples

    def _set_clock(self, now_ns: int, factor: int) -> None:
        self._factor = factor
        ctypes.CDLL(None).set_clock(ctypes.c_long(now_ns), ctypes.c_long(factor))

    def _used_s(self) -> list[float]:
        return list(map(processor_s, self._pids.values()))

    def _signal(self, number: int) -> None:
        for pid in process_tree(os.getpid())[1:]:
            with contextlib.suppress(ProcessLookupError):  # PostgreSQL's processes come and go
                os.kill(pid, number)

    def _publish(self) -> None:
        self._turns.rotate(-1)
        if data := self._clients.publish(self._turns[0]):
            self._sockets[self._turns[0]].sendall(data)

    def _receive(self, timeout_s: float) -> bool:
        ready = self._selector.select(timeout_s)
        for key, _ in ready:
            connection = self._sockets[key.data]
            if not (data := connection.recv(1 << 20)):
                raise SweepError(f"the connection of client {key.data} was closed")
            if reply := self._clients.receive(key.data, data):
                connection.sendall(reply)
        return bool(ready)

    def _receive_until(self, is_done: Callable[[], bool]) -> None:
        began = time.monotonic()
        while not is_done():
            if not self._receive(0.1):
                self._check_progress(began)

    def _check_progress(self, due_s: float) -> None:
        late_s = time.monotonic() - due_s
        if late_s > 0 and not all(map(started_at, self._pids.values())):
            raise SweepError("a process of the cluster has ended")
        if late_s * self._factor > TIMEOUT_S:
            raise SweepError(f"deliveries or replies are still missing after {TIMEOUT_S:.0f} s")
