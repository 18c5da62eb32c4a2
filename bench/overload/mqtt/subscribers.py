"""The subscribers' process, which also times a light client's pings and logins."""

import json
import time
from array import array
from collections import defaultdict
from typing import NamedTuple

from bench.devices.clients import DUPLICATE, PUBACK, PUBLISH, SUBACK, SUBSCRIBE, mqtt_packet, mqtt_text
from bench.overload.mqtt.case import (
    DEVICE_AT,
    DEVICE_BASE,
    NO2_BASE,
    NUMBER_AT,
    NUMBER_BASE,
    Case,
    alarm_due_s,
)
from bench.overload.mqtt.ledger import NUMBER_BITS, Curve, Received
from bench.overload.mqtt.network import CLEAN, DISCONNECT, PING, PINGRESP, WILL_WITH_QOS_1, Address, Client, Network
from bench.sweep.devices import RANGE

EVERYTHING = "devices/#"
SAMPLE_S = 0.02
PROBE_S = 1.0
CONTROL = "control"
SESSION_EXPIRY, RECEIVE_MAXIMUM = b"\x11" + (3600).to_bytes(4), b"\x21"

Timings = list[tuple[float, float]]
"""When each event was due, and when it completed."""


class Observations(NamedTuple):
    received: list[Received]
    delivered: Curve
    timings: dict[str, Timings]
    absences: dict[str, list[float]]
    """The arrival times of each `will` and `silent` alarm, and of the `control_will` and `control_silent` alarm."""


class Subscriber(Client):
    """An MQTT 5 session with one subscription, which acknowledges after each read."""

    def __init__(
        self, network: Network, name: str, topics: str, window: int = 1000, qos: int = 1, *, is_clean: bool = False
    ) -> None:
        super().__init__(network, name)
        self._topics, self._window, self._qos, self._is_clean = topics, window, qos, is_clean
        self.is_subscribed = False
        self.count = 0
        self._acks: list[bytes] = []

    def login(self) -> bytes:
        properties = RECEIVE_MAXIMUM + self._window.to_bytes(2) + (b"" if self._is_clean else SESSION_EXPIRY)
        return self.connect_packet(CLEAN * self._is_clean, properties)

    def on_connected(self, *, has_session: bool) -> None:
        if not has_session:
            self.send(mqtt_packet(SUBSCRIBE, b"\0\1\0" + mqtt_text(self._topics) + bytes([self._qos])))

    def on_data(self, data: bytes) -> None:
        super().on_data(data)
        if self._acks:
            self.acknowledge(b"\x40\2" + b"\x40\2".join(self._acks))
            self._acks.clear()

    def acknowledge(self, packets: bytes) -> None:
        self.send(packets)

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind & 0xF0 == PUBLISH:
            begin += 2 + data[begin + 1]
            if kind & 6:  # QoS 1, because no device publishes with QoS 2
                self._acks.append(data[begin : begin + 2])
                begin += 2
            size = data[begin]  # of the properties
            begin += size + 1 if size < 128 else (size & 127 | data[begin + 1] << 7) + 2
            self.count += 1
            self.on_message(kind, data, begin, end)
        elif kind == SUBACK:
            assert data[end - 1] < 0x80, f"the broker refused the subscription to {self._topics}"
            self.is_subscribed = True

    def on_message(self, kind: int, data: bytes, begin: int, end: int) -> None:
        """Handle a PUBLISH whose payload is `data[begin:end]`."""


class BulkSubscriber(Subscriber):
    """Receives all readings or a share of them, and records each in the ledger."""

    def __init__(self, owner: Subscribers, case: Case, index: int) -> None:
        low = NO2_BASE + index * RANGE
        prefix = f"where/no2 >= {low} and no2 < {low + RANGE}/" if case.subscribers > 1 else ""
        topics = ("$share/all/" if case.shared else prefix) + EVERYTHING
        super().__init__(
            owner, f"bulk-{index}", topics, case.subscriber_window, case.subscriber_qos, is_clean=case.clean
        )
        self._owner, self._first_light = owner, case.devices
        self.keys, self.resent = array("q"), array("q")

    def on_message(self, kind: int, data: bytes, begin: int, end: int) -> None:
        device = int(data[begin + DEVICE_AT : begin + DEVICE_AT + 5])
        number = int(data[begin + NUMBER_AT : begin + NUMBER_AT + 7])
        self.keys.append(device << NUMBER_BITS | number)
        if kind & DUPLICATE and self.disconnects:
            self.resent.append(self.keys[-1])
        if device >= self._first_light:
            self._owner.record_alarm("alarm_in_bulk", device, number)


class AlarmSubscriber(Subscriber):
    """Receives the light devices' alarms."""

    def __init__(self, owner: Subscribers) -> None:
        super().__init__(owner, "alarms", "where/condition == 'hot'/#")
        self._owner = owner

    def on_message(self, kind: int, data: bytes, begin: int, end: int) -> None:
        result = json.loads(data[begin:end])
        self._owner.record_alarm("alarm", result["id"] - DEVICE_BASE, result["n"] - NUMBER_BASE)


class AbsenceSubscriber(Subscriber):
    """Records the wills or the `silent` alarms. Its name is the key in `absences`."""

    def __init__(self, network: Network, name: str, topics: str, absences: dict[str, list[float]]) -> None:
        super().__init__(network, name, topics)
        self._absences = absences

    def on_message(self, kind: int, data: bytes, begin: int, end: int) -> None:
        payload = data[begin:end]
        if self.name == "will" or "silent" in json.loads(payload).values():
            self._absences[f"control_{self.name}" if CONTROL.encode() in payload else self.name].append(
                self.network.now
            )


class ControlDevice(Client):
    """Publishes one reading and drops its connection, to show that a will and a `silent` alarm would be noticed."""

    def login(self) -> bytes:
        return self.connect_packet(CLEAN | WILL_WITH_QOS_1, will=mqtt_text(f"wills/{CONTROL}") + mqtt_text(CONTROL))

    def on_connected(self, *, has_session: bool) -> None:
        reading = json.dumps({"id": CONTROL, "temperature": 21}).encode()
        self.send(mqtt_packet(PUBLISH | 2, mqtt_text(CONTROL) + b"\0\1" + reading))

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind == PUBACK:
            self.close()


class Pinger(Client):
    """A light client that only pings."""

    keep_alive_s = 10

    def __init__(self, network: Network, timings: Timings) -> None:
        super().__init__(network, "pinger")
        self._timings = timings
        self.waiting: list[float] = []

    def ping(self) -> None:
        if self.is_online:
            self.waiting.append(time.monotonic())
            self.send(PING)

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind == PINGRESP and self.waiting:
            self._timings.append((self.waiting.pop(0), time.monotonic()))

    def on_connected(self, *, has_session: bool) -> None:
        self.waiting.clear()


class Visitor(Client):
    """Logs in once, and leaves."""

    def __init__(self, network: Network, name: str, timings: Timings) -> None:
        super().__init__(network, name)
        self._timings, self._began = timings, time.monotonic()

    def on_connected(self, *, has_session: bool) -> None:
        self._timings.append((self._began, time.monotonic()))
        self.send(bytes([DISCONNECT, 0]))
        self.close()


class Subscribers(Network):
    """The subscribers of the readings, the alarms and the wills."""

    def __init__(self, address: Address, case: Case) -> None:
        super().__init__(address)
        self._first_light = case.devices
        self._timings: dict[str, Timings] = {"alarm": [], "alarm_in_bulk": [], "ping": [], "login": []}
        self._alarms_began, self._visitors = 0.0, 0
        self._seen: set[tuple[str, int, int]] = set()
        self._curve = Curve(array("d"), array("q"))
        self._absences: dict[str, list[float]] = defaultdict(list)
        self._bulk = [BulkSubscriber(self, case, index) for index in range(case.subscribers)]
        self._all = [
            *self._bulk,
            AlarmSubscriber(self),
            AbsenceSubscriber(self, "silent", "where/condition == 'quiet'/#", self._absences),
            AbsenceSubscriber(self, "will", "wills/#", self._absences),
        ]
        self._pinger = Pinger(self, self._timings["ping"])
        for client in (*self._all, self._pinger):
            client.connect()
        self._sample()

    def is_ready(self) -> bool:
        return all(subscriber.is_subscribed for subscriber in self._all)

    def start_probes(self, alarms_began: float) -> None:
        self._alarms_began = alarms_began
        ControlDevice(self, CONTROL).connect()
        self._probe()

    def record_alarm(self, name: str, device: int, number: int) -> None:
        if (name, device, number) not in self._seen:
            self._seen.add((name, device, number))
            due = self._alarms_began + alarm_due_s(device - self._first_light, number)
            self._timings[name].append((due, time.monotonic()))

    def counts(self, since: float = 0.0) -> dict[str, int]:
        """Return the totals, and the worst latency of each kind that has completed since a time."""
        return {
            "delivered": sum(subscriber.count for subscriber in self._bulk),
            "alarms": len(self._timings["alarm"]),
            "disconnects": sum(client.disconnects for client in (*self._all, self._pinger)),
        } | {
            f"{name}_ms": round(1e3 * max((done - due for due, done in timings if done >= since), default=0))
            for name, timings in self._timings.items()
        }

    def observations(self) -> Observations:
        received = [Received(subscriber.keys, subscriber.resent) for subscriber in self._bulk]
        return Observations(received, self._curve, self._timings, self._absences)

    def _sample(self) -> None:
        self.later(SAMPLE_S, self._sample)
        self._curve.add(self.now, sum(subscriber.count - len(subscriber.resent) for subscriber in self._bulk))

    def _probe(self) -> None:
        self.later(PROBE_S, self._probe)
        self._pinger.ping()
        self._visitors += 1
        Visitor(self, f"visitor-{self._visitors}", self._timings["login"]).connect()
