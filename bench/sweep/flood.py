"""The load of `--window`: every device keeps its window full, however far the subscribers are behind.

The ordinary load slows down with the deliveries, so it cannot show whether the broker would slow its publishers.
"""

import itertools
import selectors
import time

from bench.sweep.clients import SweepError
from bench.sweep.devices import Devices
from bench.sweep.generator import SAMPLE_S, STEP_S, Generator, has_advanced
from bench.sweep.trial import RAMP

DEVICES_PER_TURN = 16
"""The subscribers are served after this many devices, so that the load generator does not make them slow."""
QUIET_S = 1.0
"""Readings count as dropped when nothing has arrived for this long after the last acknowledgement."""


class FloodingDevices(Devices):
    """Persistent devices that answer each PUBACK with another reading while `is_flooding` is set."""

    is_flooding = False

    @property
    def unacknowledged(self) -> int:
        return self.published - self._acknowledged

    def readings(self, client: int, count: int) -> bytes:
        """Return a device's next readings, even if it waits for acknowledgements."""
        packets = []
        for _ in range(count):
            self._waiting.pop(client, None)
            packets.append(self.publish(client))
        return b"".join(packets)

    def receive(self, client: int, data: bytes) -> bytes:
        before = self._acknowledged
        replies = super().receive(client, data)
        return replies + self.readings(client, self._acknowledged - before) if self.is_flooding else replies


class FloodGenerator(Generator):
    """Drives `FloodingDevices`. A round raises SweepError if an acknowledged reading does not arrive."""

    _clients: FloodingDevices

    def _saturate(self) -> list[list[float]]:
        devices, seconds = self._clients, self._trial.round_s
        samples: list[list[float]] = []
        with selectors.DefaultSelector() as subscribers:
            for client in devices.subscribers:
                subscribers.register(self._sockets[client], selectors.EVENT_READ, client)
            devices.is_flooding = True
            for client in self._turns:
                self._sockets[client].sendall(devices.readings(client, self._trial.window))
            began, sample_s = time.monotonic(), RAMP * seconds
            while (now_s := time.monotonic() - began) < seconds or not has_advanced(samples):
                self._serve(subscribers)
                if now_s >= sample_s:
                    samples.append([now_s, devices.published - devices.completed, devices.completed, *self._used_s()])
                    sample_s = now_s + SAMPLE_S
                    self._check_progress(began + seconds)
            devices.is_flooding = False
            self._drain(subscribers)
        return samples

    def _drain(self, subscribers: selectors.BaseSelector) -> None:
        devices, active_at = self._clients, time.monotonic()
        while devices.notifications < devices.published:
            if self._serve(subscribers):
                active_at = time.monotonic()
            elif devices.unacknowledged:
                self._check_progress(active_at)
            elif time.monotonic() > active_at + QUIET_S:
                missing = devices.published - devices.notifications
                raise SweepError(f"{missing:,} of {devices.published:,} acknowledged readings were not delivered")

    def _serve(self, subscribers: selectors.BaseSelector) -> bool:
        """Read from every client that is ready, and return whether there was any."""
        time.sleep(STEP_S)
        ready = [key.data for key, _ in self._selector.select(0)]
        devices = [client for client in ready if client in self._clients.publishers]
        for first in range(0, len(devices) + 1, DEVICES_PER_TURN):
            waiting = (key.data for key, _ in subscribers.select(0))
            for client in itertools.chain(waiting, devices[first : first + DEVICES_PER_TURN]):
                self._read(client)
        return bool(ready)
