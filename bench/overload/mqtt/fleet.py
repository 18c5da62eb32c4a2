"""The devices' process. A device's backlog is only a number, and a reading is encoded when it is sent."""

import math
from array import array

from bench.devices.clients import DUPLICATE, PUBACK, PUBLISH, mqtt_text
from bench.overload.mqtt.case import ALARM_PERIOD_S, LIGHT_DEVICES, READING, Case, no2_of
from bench.overload.mqtt.ledger import Curve, Sent
from bench.overload.mqtt.network import PING, PINGRESP, WILL_WITH_QOS_1, Address, Client, Network

TICK_S = 0.005
VISIT_S = 0.1
"""A device writes the readings that have become due at this interval, and whenever it gets acknowledgements."""
BATCH = 100
"""Maximum number of readings per write."""
CLOSED_LOOP_WINDOW = 20
"""A larger window would not raise the capacity, and would leave a long backlog."""
PARALLEL_LOGINS = 50
PACKET_IDS = 65_535


class Device(Client):
    """A persistent MQTT 3.1.1 session with a will. Its readings are numbered from 0."""

    def __init__(self, fleet: Fleet, index: int, qos: int, window: int) -> None:
        super().__init__(fleet, f"{fleet.name}-{index}")
        self.fleet, self.index, self.qos, self.window = fleet, index, qos, window
        self.is_light = index >= fleet.case.devices
        self.keep_alive_s = 10 if self.is_light else 60
        self.send_buffer_bytes = None if qos else 4096
        self.sent = self.acknowledged = 0
        self.due = 0
        """The number of readings that were due before the current open loop, or for a light device until now."""
        self.interrupted: list[range] = []
        """The readings that were unacknowledged at each disconnect."""
        self._topic = mqtt_text(f"{fleet.name}s/{self.name}")

    def login(self) -> bytes:
        return self.connect_packet(WILL_WITH_QOS_1, will=mqtt_text(f"wills/{self.name}") + mqtt_text("gone"))

    def pump(self) -> None:
        """Send the readings that are due, as far as the window and the socket allow."""
        if not self.is_online or self.socket.unsent:
            return
        fleet, suffix = self.fleet, b""
        if self.is_light:
            end = min(self.due, self.acknowledged + self.window)
        elif fleet.is_closed_loop:
            end = self.acknowledged + min(self.window, CLOSED_LOOP_WINDOW)
            suffix = b"" if self.qos else PING  # QoS 0 has no other reply that could close the loop
        else:
            end = self.due + int((fleet.now - fleet.began) * fleet.device_rate + self.index / fleet.case.devices)
            end = min(end, self.sent + BATCH, self.acknowledged + self.window if self.qos else end)
        if end > self.sent:
            self.send(self._encode(range(self.sent, end), 0) + suffix)
            fleet.sent += end - self.sent
            self.sent = end

    def _encode(self, numbers: range, flags: int) -> bytes:
        index, subscribers = self.index, self.fleet.case.subscribers
        size = len(self._topic) + 2 * self.qos + len(READING % (0, 0, 0, 21))
        head = bytes([PUBLISH | self.qos << 1 | flags, size]) + self._topic
        packets: list[bytes] = []
        for number in numbers:
            degrees = 31 if self.is_light and not number % 2 else 21
            packet_id = (number % PACKET_IDS + 1).to_bytes(2) if self.qos else b""
            packets += head, packet_id, READING % (index, number, no2_of(index, number, subscribers), degrees)
        return b"".join(packets)

    def on_data(self, data: bytes) -> None:
        before = self.acknowledged
        super().on_data(data)
        self.fleet.acknowledged += self.acknowledged - before
        self.pump()

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind == PUBACK:
            # MQTT requires PUBACKs in the order of the publications, so one counter is enough.
            self.fleet.misordered_acks += (data[begin] << 8 | data[begin + 1]) != self.acknowledged % PACKET_IDS + 1
            self.acknowledged += 1
        elif kind == PINGRESP and not self.qos and self.fleet.is_closed_loop:
            self.acknowledged = self.sent

    def on_connected(self, *, has_session: bool) -> None:
        if not self.disconnects:
            self.fleet.connect_next()
        elif self.qos and self.sent > self.acknowledged:
            self.send(self._encode(range(self.acknowledged, self.sent), DUPLICATE))

    def on_disconnected(self) -> None:
        self.interrupted.append(range(self.acknowledged, self.sent))
        super().on_disconnected()


class Fleet(Network):
    """All devices. The busy ones are idle, in a closed loop or in an open loop. The light ones follow a schedule.

    Args:
        name: The devices are `NAME-0` and so on, and publish below `NAMEs/`.
        busy: The class of the busy devices.
    """

    def __init__(self, address: Address, case: Case, name: str = "device", busy: type[Device] = Device) -> None:
        super().__init__(address)
        self.case, self.name = case, name
        self.sent = self.acknowledged = self.misordered_acks = 0
        self.is_closed_loop = False
        self.began = self.device_rate = 0.0
        self._busy = [busy(self, i, case.qos, case.window if case.qos else BATCH) for i in range(case.devices)]
        self._light = [Device(self, case.devices + i, 1, CLOSED_LOOP_WINDOW) for i in range(LIGHT_DEVICES)]
        self._all = self._busy + self._light
        self._unconnected = self._all[::-1]
        self._alarms_began, self._alarms, self._visits = math.inf, 0, 0
        self._curve = Curve(array("d"), array("q"))
        for _ in range(PARALLEL_LOGINS):
            self.connect_next()
        self._tick()

    def connect_next(self) -> None:
        if self._unconnected:
            self._unconnected.pop().connect()

    def is_ready(self) -> bool:
        return all(device.is_online for device in self._all)

    def start_alarms(self) -> float:
        self._alarms_began = self.now
        return self.now

    def close_loop(self) -> None:
        self.is_closed_loop = True

    def offer(self, per_s: float) -> float:
        """Discard the backlogs, start an open loop, and return the time."""
        self.is_closed_loop, self.began, self.device_rate = False, self.now, per_s / len(self._busy)
        for device in self._busy:
            device.due = device.sent
        return self.now

    def stop(self) -> float:
        """Send no further readings, and return the time."""
        self._alarms_began = math.inf
        return self.offer(0)

    def fill(self, count: int) -> None:
        """After `stop`, send about `count` more readings."""
        for device in self._busy:
            device.due += math.ceil(count / len(self._busy))

    def counts(self) -> dict[str, int]:
        return {
            "sent": self.sent,
            "acknowledged": self.acknowledged,
            "in_flight": sum(max(one.sent, one.due) - one.acknowledged for one in self._all if one.qos),
            "disconnects": sum(device.disconnects for device in self._all),
            "misordered_acks": self.misordered_acks,
        }

    def ledger(self) -> tuple[list[Sent], Curve]:
        """Return what each device has sent, and the acknowledgements over time."""
        return [Sent(one.qos, one.sent, one.acknowledged, one.interrupted) for one in self._all], self._curve

    def _tick(self) -> None:
        self.later(TICK_S, self._tick)
        self._curve.add(self.now, self.acknowledged)
        while self._alarms_began + self._alarms * ALARM_PERIOD_S / LIGHT_DEVICES <= self.now:
            device = self._light[self._alarms % LIGHT_DEVICES]
            device.due += 1
            device.pump()
            self._alarms += 1
        for _ in range(math.ceil(len(self._busy) * TICK_S / VISIT_S)):
            self._visits += 1
            self._busy[self._visits % len(self._busy)].pump()
