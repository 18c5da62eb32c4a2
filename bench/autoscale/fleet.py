"""The publishers and their MQTT subscribers. Every latency counts from when the reading was due."""

import random
from array import array
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec
import numpy as np

from bench.autoscale.devices import SUBSCRIBERS, Device, Source
from bench.autoscale.results import Latencies
from bench.devices.clients import DUPLICATE
from bench.overload.mqtt.case import (
    ALARM_PERIOD_S,
    DEVICE_BASE,
    LIGHT_DEVICES,
    NO2_BASE,
    NUMBER_BASE,
)
from bench.overload.mqtt.ledger import NUMBER_BITS, Received, Sent, audit
from bench.overload.mqtt.network import Address, Network
from bench.overload.mqtt.subscribers import Subscriber
from bench.sweep.devices import RANGE

FLOOD_WINDOW = 1000
"""The readings that the one hot publisher has in flight."""
LOGINS_PER_S, PARALLEL_LOGINS = 250, 20
"""The first logins are spread, so that they cause no growth."""
_KEY = msgspec.json.Decoder(msgspec.defstruct("Key", [("id", int), ("n", int)]))


def key_of(payload: bytes) -> tuple[int, int]:
    """Return the publisher and the number of a reading, or of the reading that has caused an alarm."""
    key: Any = _KEY.decode(payload)
    return key.id - DEVICE_BASE, key.n - NUMBER_BASE


class RangeSubscriber(Subscriber):
    """Receives the readings whose value is in one range."""

    def __init__(self, fleet: Fleet, index: int) -> None:
        low = NO2_BASE + index * RANGE
        super().__init__(fleet, f"range-{index}", f"where/no2 >= {low} and no2 < {low + RANGE}/devices/#")
        self._fleet = fleet
        self.keys, self.resent = array("q"), array("q")

    def on_message(self, kind: int, data: bytes, begin: int, end: int) -> None:
        index, number = key_of(data[begin:end])
        self.keys.append(index << NUMBER_BITS | number)
        if kind & DUPLICATE and self.disconnects:
            self.resent.append(self.keys[-1])
        fleet = self._fleet
        if (device := fleet.devices[index]).delivered[number] > fleet.now:
            device.delivered[number] = fleet.now
            fleet.delivered += 1
            fleet.latencies_s.append(fleet.now - device.due[number])


class AlarmSubscriber(Subscriber):
    """Receives the condition's results. Each reading of a light device starts or ends an alarm."""

    def __init__(self, fleet: Fleet) -> None:
        super().__init__(fleet, "alarms", "where/condition == 'hot'/#")
        self._fleet = fleet
        self.arrivals: dict[tuple[int, int], float] = {}

    def on_message(self, kind: int, data: bytes, begin: int, end: int) -> None:
        fleet = self._fleet
        if (key := key_of(data[begin:end])) not in self.arrivals:
            self.arrivals[key] = fleet.now
            fleet.alarms_s.append(fleet.now - fleet.devices[key[0]].due[key[1]])


class Fleet(Network):
    """All clients. The light devices come first, and follow their own schedule. The others report in turn.

    Args:
        devices: The number of MQTT devices, including the light ones.
        others: Further publishers, whose indexes follow.
    """

    def __init__(self, address: Address, devices: int, others: Sequence[Source] = ()) -> None:
        super().__init__(address)
        self.devices: list[Source] = [*(Device(self, index) for index in range(devices)), *others]
        self.offered = self.delivered = 0
        self.latencies_s, self.alarms_s = array("d"), array("d")
        """The latencies of the readings and alarms that have arrived since the caller last cleared these."""
        self.skipped = array("d")
        """When each skipped reading was due."""
        self._busy = random.Random(1).sample(self.devices[LIGHT_DEVICES:], len(self.devices) - LIGHT_DEVICES)
        self._ranges = [RangeSubscriber(self, index) for index in range(SUBSCRIBERS)]
        self._alarms = AlarmSubscriber(self)
        self.subscribers = [*self._ranges, self._alarms]
        self._turn = self._light_turn = 0
        self._owed = 0.0

    def log_in(self) -> Iterator[None]:
        """Connect all clients, and let each device send a first reading. Yields while it waits for the broker."""
        for subscriber in self.subscribers:
            subscriber.connect()
        while not all(subscriber.is_subscribed for subscriber in self.subscribers):
            yield
        next_s = self.now
        for device in self.devices:
            next_s = max(next_s + 1 / LOGINS_PER_S, self.now - 0.05)
            while self.now < next_s or device.index - self.delivered > PARALLEL_LOGINS:
                yield
            device.queue()
            device.connect()
        while not self.is_settled():
            yield

    async def open(self) -> None:
        """Prepare what the logins need."""

    async def close(self) -> None:
        for client in list(self.clients.values()):
            client.close()

    def receive(self) -> None:
        for descriptor, mask in self.epoll.poll(0, 256):
            if client := self.clients.get(descriptor):
                client.on_event(mask)
        self.run_timers()

    def offer(self, per_s: float, elapsed_s: float) -> None:
        """Hand the readings that have become due in the last `elapsed_s` to their devices."""
        count, self._owed = divmod(self._owed + per_s * elapsed_s, 1)
        self.offered += int(count)
        for later in reversed(range(int(count))):
            self._turn += 1
            device, due_s = self._busy[self._turn % len(self._busy)], self.now - (later + self._owed) / per_s
            if device.is_flooding:
                continue
            if len(device.due) - device.sent < device.queue_max:
                device.queue(due_s)
                device.pump()
            else:
                self.skipped.append(due_s)
        turn = int(self.now * LIGHT_DEVICES / ALARM_PERIOD_S)
        for one in range(self._light_turn or turn, turn):
            (device := self.devices[one % LIGHT_DEVICES]).queue((one + 1) * ALARM_PERIOD_S / LIGHT_DEVICES)
            device.pump()
        self._light_turn = turn

    def begin(self, event: str) -> None:
        """Begin a phase's event, and end that of the previous phase."""
        for device in self._busy:
            device.is_flooding = event == "saturate" or (event == "hot" and device is self._busy[0])
            device.window = FLOOD_WINDOW if device.is_flooding and event == "hot" else type(device).window
            device.pump()
        for device in self.devices if event == "storm" else ():
            if isinstance(device, Device) and device.is_online:
                device.close()
                device.on_disconnected()

    def totals(self) -> dict[str, int]:
        return {
            "offered": self.offered,
            "acked": sum(device.acknowledged for device in self.devices),
            "skipped": len(self.skipped),
            "reconnects": sum(device.disconnects for device in self.devices),
        }

    def backlog(self) -> int:
        """Return the number of readings that are due and have not been acknowledged."""
        return sum(len(device.due) - device.acknowledged for device in self.devices if not device.is_flooding)

    def discard_unsent(self) -> None:
        """Stop sending at the end of a run. The readings that still wait count as never delivered."""
        for device in self._busy:
            device.is_flooding, device.window = False, 0

    def is_settled(self) -> bool:
        """Return whether every reading that was sent has been acknowledged and delivered, with its alarm."""
        alarms = sum(len(device.due) for device in self.devices[:LIGHT_DEVICES])
        is_acknowledged = all(0 < device.sent == device.acknowledged for device in self.devices)
        sent = sum(device.sent for device in self.devices)
        return is_acknowledged and self.delivered >= sent and len(self._alarms.arrivals) >= alarms

    def ledger(self) -> dict[str, int]:
        sent = [Sent(1, one.sent, one.acknowledged, one.interrupted) for one in self.devices]
        counts = audit(sent, [Received(one.keys, one.resent) for one in self._ranges])
        owed = {(one.index, number) for one in self.devices[:LIGHT_DEVICES] for number in range(one.acknowledged)}
        return counts | {"missed_alarms": len(owed - self._alarms.arrivals.keys())}

    def latencies(self) -> tuple[Latencies, Latencies]:
        """Return the latencies of all readings, and of all alarms."""
        due = np.concatenate([*(device.due for device in self.devices), self.skipped])
        done = np.concatenate([*(device.delivered for device in self.devices), np.full(len(self.skipped), np.inf)])
        alarms = [
            (due_s, self._alarms.arrivals.get((device.index, number), np.inf))
            for device in self.devices[:LIGHT_DEVICES]
            for number, due_s in enumerate(device.due)
        ]
        return Latencies(due, done), Latencies(*np.array(alarms).T)
