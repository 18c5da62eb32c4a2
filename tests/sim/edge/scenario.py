"""One seeded run: sensors publish at a gateway while faults happen, then everything heals and is checked.

A durable subscriber upstream must get exactly the readings that the rules let leave and its filter matches: once, in
each sensor's order, and with their true times. Other subscribers come and go, and so change the interest. Everything
on the line is checked against the rules in force, by a plain model of them.
"""

import json
import random
from typing import NamedTuple

import msgspec

from cluster.config import settings_from
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER
from cluster.uplink.destination import BLANK, PublishingDestination
from cluster.uplink.forms import Route, gateway_stamp
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.uplink.settings import OutboxSettings
from cluster.uplink.source import SubscribingSource
from cluster.wire import columns, frames
from cluster.wire.codec import FrameReader, decode_client_frame
from cluster.wire.compression import Decompressor
from cluster.wire.content import payload_attributes
from tests.sim.edge.clients import Publisher, Subscriber
from tests.sim.edge.network import STEP_MS, Broker, Clock, Killed, UplinkProcess
from tests.support.cluster.clocks import origins

STEPS, HEALING_STEPS = 200, 600
INTERVAL_S = 2
WANTED = "power >= 500"
SKEWS_US = (0, 0, 7200 * 10**6, -(10**15), -86_400 * 10**6)


class Violation(Exception):
    pass


class Outcome(NamedTuple):
    failure: str | None
    readings: int
    deliveries: int
    faults: int


def rounded(power):
    return (power + 50) // 100 * 100


class Site:
    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        self.clock = Clock()
        origin_ms = origins(rng)
        self.home = Broker(self.clock, skew_us=rng.choice(SKEWS_US), origin_ms=origin_ms)
        self.city = Broker(self.clock, origin_ms=origin_ms)
        self.never = {"door"}
        self.coarsens_time = rng.random() < 0.3
        self.restores = rng.random() < 0.2
        self.is_steady = seed % 3 == 0  # nearly every reading is sent, so that long runs of them have reserved numbers
        self.settings = OutboxSettings(
            window=rng.choice((2, 16, 4096)), backlog="beside" if rng.random() < 0.2 else "first", grace=seed % 2 * 2
        )
        self.process = UplinkProcess(rng, self.home, self.city, self._parts)
        self.process.delay_ms = rng.choice((0, 100, 300))
        self.process.on_write = self._inspect
        self.sensors = [Publisher(self.home, f"sensor-{number}") for number in range(3)]
        self.subscriber = Subscriber(self.city, "city", WANTED)
        self.visitor = None
        self.readings = {}
        self.taps = {}
        self.faults = 0

    def _privacy(self):
        rules = {
            "never": " or ".join(f'kind == "{kind}"' for kind in sorted(self.never)),
            "without": ["name"],
            "coarsen": [{"number": "power", "step": 100}, *[{"time": INTERVAL_S}] * self.coarsens_time],
        }
        return Privacy(settings_from(rules, PrivacySettings, "privacy"), b"salt")

    def _parts(self):
        route = Route("house/", stamp=gateway_stamp, corrects_clock=True)
        return self.settings, route, SubscribingSource("uplink"), PublishingDestination("house"), self._privacy()

    def _inspect(self, line, data):
        """Check what the gateway writes to the line."""
        reader, decompressor = self.taps.setdefault(line, (FrameReader(1 << 24), Decompressor()))
        for frame in map(decode_client_frame, reader.feed(data)):
            plain = decompressor.decompress(frame, 1 << 24) if isinstance(frame, frames.Compressed) else frame
            if b"Ana" in msgspec.msgpack.encode(plain):
                raise Violation(f"a name is on the line: {plain}")
            if isinstance(plain, frames.Publish):
                for payload in columns.cut(plain.payload, columns.unpack(columns.UINT32, plain.lengths)):
                    if payload != BLANK:
                        self._inspect_reading(msgspec.msgpack.decode(payload))

    def _inspect_reading(self, sent):
        raw = self.readings[sent["edge.publisher"], sent["n"]]
        if raw.get("kind", "door") in self.never:
            raise Violation(f"a private reading is on the line: {raw}")
        if sent["power"] != rounded(raw["power"]) or f'"power": {raw["power"]}' in sent.get("\0content", ""):
            raise Violation(f"an exact value is on the line: {sent}")
        # The gateway knows the time only to the precision of a round trip.
        ends_s = sent["edge.time"] + INTERVAL_S
        if self.coarsens_time and (ends_s % INTERVAL_S or self.clock.true_us / 1e6 < ends_s - 0.5):
            raise Violation(f"a reading left before its interval was over: {sent}")

    def measure(self):
        rng = self.rng
        sensor = rng.choice(self.sensors)
        raw = {"n": len(sensor.publications), "power": rng.randrange(10) * 100 + rng.choice((7, 63)), "name": "Ana"}
        raw |= rng.choice([{"kind": "meter"}] * 6 + [{"kind": "door"}, {"kind": "lamp"}, {}])
        if self.is_steady and rng.random() < 0.95:
            raw |= {"kind": "meter", "power": 500 + raw["power"] % 500}
        self.readings[sensor.name, raw["n"]] = raw
        if sensor is self.sensors[0]:  # as an MQTT message arrives, with its raw payload
            raw = payload_attributes(json.dumps(raw).encode(), 1, False, 65_536) | {"topic": "meters/1"} | raw
        sensor.publish(raw)

    def disturb(self):
        rng, process = self.rng, self.process
        self.faults += 1
        kinds = ["cut", "cut", "kill", "kill", "restart", "disk", "city", "visitor", "visitor", "rules", "power"]
        match rng.choice(kinds):
            case "cut":
                process.cut(silently=rng.random() < 0.3)
            case "kill":
                process.store.fault = rng.choice(("before", "after"))
            case "restart":
                process.restart()
            case "disk":
                process.store.fault = "disk"
            case "city":
                self.city.crash(rng.choice((CONNECTION_POINT, ACCESS_POINT, MATCHER, EXIT_POINT)))
            case "visitor" if self.visitor is not None:
                self.visitor, _ = None, self.visitor.close()
            case "visitor":
                self.visitor = Subscriber(self.city, "visitor", "power < 500", durable=False)
            case "rules":
                self.never.add("lamp")
                process.machine.set_privacy(self._privacy())
            case "power" if process.machine.source.is_subscribed and process.store.fault is None:
                self.home.crash(CONNECTION_POINT)
                self.home.skew_us = rng.choice(SKEWS_US)
                process.boots, process.booted_ms = process.boots + 1, self.clock.ms
                process.restart()

    def step(self):
        self.clock.ms += STEP_MS
        for client in filter(None, (*self.sensors, self.subscriber, self.visitor)):
            client.step()
        try:
            self.process.step()
        except Killed:
            self.process.restart()
        self.home.step()
        self.city.step()

    def heal(self):
        self.process.is_cut, self.process.store.fault = False, None
        quiet = 0
        # A backlog drains at one window per round trip, of which `backlog: beside` leaves it half.
        round_trip_steps = 2 * self.process.delay_ms // STEP_MS + 2
        share = self.settings.window // 2 if self.settings.backlog == "beside" else self.settings.window
        for _ in range(HEALING_STEPS + round_trip_steps * len(self.readings) // share):
            self.step()
            status = self.process.machine.status()
            is_idle = status.connected and status.source_connected and not status.waiting + status.numbered
            is_idle &= not self.process.machine.source.arrivals and self.subscriber.is_subscribed
            quiet = quiet + 1 if is_idle and all(sensor.is_done for sensor in self.sensors) else 0
            if quiet > 10 and self.subscriber.is_open:
                return
        raise Violation(f"the outbox does not drain: {status}")

    def run(self):
        rng, process = self.rng, self.process
        self.heal()
        backup = None
        for step in range(STEPS):
            for _ in range(rng.choice((0, 1, 1, 4))):
                self.measure()
            if rng.random() < 0.1:
                self.disturb()
            process.is_cut &= rng.random() > 0.1
            if process.store.fault == "disk" and rng.random() < 0.2:
                process.store.fault = None
            if self.restores and step == STEPS // 4:
                backup = process.store.backup()
            if self.restores and step == STEPS // 2:
                self.heal()
                process.store.restore(backup)
                process.restart()
            self.step()
        self.heal()
        self.check()

    def check(self):
        received = [(one["edge.publisher"], one["n"]) for one in self.subscriber.received]
        distinct = list(dict.fromkeys(received))
        if len(distinct) < len(received) and not self.restores:
            raise Violation(f"{len(received) - len(distinct)} readings were duplicated")
        owed = {
            key
            for key, raw in self.readings.items()
            if raw.get("kind", "door") not in self.never and rounded(raw["power"]) >= 500
        }
        if lost := owed - set(received):
            raise Violation(f"{len(lost)} readings were lost, first {min(lost)}")
        for sensor in self.sensors:
            numbers = [n for name, n in distinct if name == sensor.name]
            if numbers != sorted(numbers) and self.settings.backlog == "first":
                raise Violation(f"the readings of {sensor.name} were reordered")
        for one in [] if self.restores else self.subscriber.received:
            sensor = next(sensor for sensor in self.sensors if sensor.name == one["edge.publisher"])
            first_s, last_s = (time_us / 1e6 for time_us in sensor.times_us[one["n"]])
            slack_s = 0.5 + one.get("edge.time_error", 0)
            if not first_s - slack_s - INTERVAL_S * self.coarsens_time <= one["edge.time"] <= last_s + slack_s:
                raise Violation(f"a wrong time: {one} was measured at {first_s}")
        status = self.process.machine.status()
        counted = status.sent + status.unwanted + sum(status.withheld.values())
        if not self.restores and not counted == status.taken == len(self.readings):
            raise Violation(f"the counters do not add up to {len(self.readings)}: {status}")


def play(seed):
    site, failure = Site(seed), None
    try:
        site.run()
    except Violation as violation:
        failure = str(violation)
    finally:
        for broker in (site.home, site.city):
            broker.assembly.roles.clear()  # a matcher's index reserves a lot of address space
    return Outcome(failure, len(site.readings), len(site.subscriber.received), site.faults)
