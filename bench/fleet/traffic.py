"""The devices of the mixed fleet and their messages, with the ground truth of each. No clock or socket is used.

Topics and payloads have the shapes of Zigbee2MQTT, Tasmota, Shelly and OwnTracks, with invented values. Each device
has its own random generator, so its values depend neither on the size of the fleet nor on the other devices.

A fleet of 84 has every model with MQTT 3.1.1 and 5, clean and persistent sessions, and QoS 0 and 1, even where the real
firmware has no such option. Each device or bridge has a will, a keep-alive and a randomised exponential backoff. For
every 25 of these clients, an *application* with a persistent session receives their messages and sends them commands.

Temperature, humidity, speed and Shelly's power are `"unavailable"` 5 % of the time. A fifth of the devices never set
their clock. At 2 % of the reports, and after a loss of power, a device's counter restarts at zero and its clock is
unset for two reports.
"""

import itertools
import json
import random
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Literal

Kind = Literal["reading", "command", "response", "availability", "discovery", "will"]

START_S = 1_772_359_200.0
"""2026-03-01T10:00:00Z."""
UNAVAILABLE, RESET, OUTAGE, COMMAND = 0.05, 0.02, 0.01, 0.1
"""The probability of each event per report."""
SENSORS_PER_BRIDGE = 3


@dataclass(frozen=True, slots=True)
class Message:
    kind: Kind
    device: str | None
    """The device that the message is from or for. None for a bridge's own messages."""
    topic: str
    payload: bytes
    retain: bool = False
    taken_s: float | None = None
    """The true Unix time of a reading, whatever the device's clock shows."""
    numbers: Mapping[str, float] = field(default_factory=dict)
    """A reading's measurements by dotted path, without times and ids. A bare number is named `value`."""


def _encode(body: object) -> bytes:
    return (body if isinstance(body, str) else json.dumps(body, separators=(",", ":"))).encode()


def _numbers(body: object, path: str = "") -> Iterator[tuple[str, float]]:
    if isinstance(body, dict):
        for key, value in body.items():
            if key not in ("id", "ts", "tst", "last_seen"):
                yield from _numbers(value, f"{path}.{key}" if path else key)
    elif isinstance(body, int | float) and not isinstance(body, bool):
        yield path or "value", body


class Device(ABC):
    """A physical device. In the topics of a subclass, `{}` stands for the device's name."""

    PREFIX: str
    FILTERS: tuple[str, ...]
    """Topic filters that match each message of the device once, and none of its commands."""
    COMMANDS: str
    AVAILABILITY: str
    ONLINE: object
    OFFLINE: object

    def __init__(self, name: str) -> None:
        self.name = name
        self._random = random.Random(name)
        self._mac = f"{self._random.getrandbits(48):012X}"
        self._counter = self._random.uniform(100, 5000)
        self._has_time_server = self._random.random() < 0.8
        self._booted_s: float | None = None
        self._unset_reports = 0
        self._commands = 0

    def reset(self) -> None:
        """Restart the counter at zero, and leave the clock unset for two reports."""
        self._counter, self._booted_s, self._unset_reports = 0.0, None, 2

    def report(self, now_s: float) -> list[Message]:
        """Return the next readings."""
        if self._random.random() < RESET:
            self.reset()
        if self._booted_s is None:
            self._booted_s = now_s - 3
        clock_s = now_s if self._has_time_server and not self._unset_reports else now_s - self._booted_s
        self._unset_reports = max(self._unset_reports - 1, 0)
        self._counter = round(self._counter + self._random.uniform(1, 5), 3)
        return [
            Message("reading", self.name, topic.format(self.name), _encode(body), False, now_s, dict(_numbers(body)))
            for topic, body in self._readings(clock_s).items()
        ]

    def birth(self) -> list[Message]:
        """Return the messages that follow every login."""
        online = [] if self.ONLINE is None else [self._message("availability", self.AVAILABILITY, self.ONLINE)]
        return [*online, self._message("discovery", *self._discovery())]

    def offline(self, kind: Kind) -> Message:
        return self._message(kind, self.AVAILABILITY, self.OFFLINE)

    def command(self) -> Message:
        """Return an application's next command to this device."""
        self._commands += 1
        return self._message("command", self.COMMANDS, self._command(self._commands))

    def respond(self, command: bytes) -> list[Message]:
        return []

    def filters(self) -> list[str]:
        return [one.format(self.name) for one in (*self.FILTERS, self._discovery()[0])]

    def _message(self, kind: Kind, topic: str, body: object) -> Message:
        return Message(kind, self.name, topic.format(self.name), _encode(body), kind not in ("command", "response"))

    def _measure(self, low: float, high: float) -> float | str:
        return "unavailable" if self._random.random() < UNAVAILABLE else round(self._random.uniform(low, high), 2)

    @abstractmethod
    def _readings(self, clock_s: float) -> dict[str, object]:
        """Return the payloads of one report by topic."""

    @abstractmethod
    def _discovery(self) -> tuple[str, object]: ...

    @abstractmethod
    def _command(self, number: int) -> object: ...


class ZigbeeSensor(Device):
    """A climate sensor behind a Zigbee2MQTT bridge. Its name is `SITE/FRIENDLY_NAME`."""

    PREFIX, COMMANDS = "site", "zigbee2mqtt/{}/set"
    AVAILABILITY, ONLINE, OFFLINE = "zigbee2mqtt/{}/availability", '{"state":"online"}', '{"state":"offline"}'
    FILTERS = "zigbee2mqtt/{}", AVAILABILITY

    def _readings(self, clock_s: float) -> dict[str, object]:
        climate = {"temperature": self._measure(15, 28), "humidity": self._measure(30, 70)}
        radio = {"battery": 90, "linkquality": self._random.randrange(256), "last_seen": int(clock_s * 1000)}
        return {"zigbee2mqtt/{}": climate | radio}

    def _discovery(self) -> tuple[str, object]:
        entity = {"state_topic": f"zigbee2mqtt/{self.name}", "value_template": "{{ value_json.temperature }}"}
        topic = f"homeassistant/sensor/0x0000{self._mac.lower()}/temperature/config"
        return topic, entity | {"unit_of_measurement": "°C", "device": {"name": self.name}}

    def _command(self, number: int) -> object:
        return {"temperature_calibration": number / 100}


class TasmotaPlug(Device):
    PREFIX, COMMANDS = "tasmota", "cmnd/{}/POWER"
    AVAILABILITY, ONLINE, OFFLINE = "tele/{}/LWT", "Online", "Offline"
    FILTERS = "tele/{}/+", "stat/{}/+"

    def _readings(self, clock_s: float) -> dict[str, object]:
        time = datetime.fromtimestamp(clock_s, UTC).strftime("%Y-%m-%dT%H:%M:%S")
        energy = {"Total": round(self._counter / 1000, 3), "Power": self._random.randrange(2000), "Voltage": 231}
        climate = {"Temperature": self._measure(15, 28), "Humidity": self._measure(30, 70)}
        return {"tele/{}/SENSOR": {"Time": time, "ENERGY": energy, "BME280": climate, "TempUnit": "C"}}

    def _discovery(self) -> tuple[str, object]:
        body = {"dn": self.name, "fn": ["Tasmota", None], "mac": self._mac, "ofln": "Offline", "onln": "Online"}
        return f"tasmota/discovery/{self._mac}/config", body

    def _command(self, number: int) -> object:
        return "ON" if number % 2 else "OFF"

    def respond(self, command: bytes) -> list[Message]:
        state = command.decode(errors="replace")
        bodies = {"stat/{}/RESULT": {"POWER": state}, "stat/{}/POWER": state}
        return [self._message("response", topic, body) for topic, body in bodies.items()]


class ShellyPlug(Device):
    """A Shelly of the first generation, which publishes each value bare, on a topic of its own."""

    PREFIX, COMMANDS = "shellyplug", "shellies/{}/relay/0/command"
    AVAILABILITY, ONLINE, OFFLINE = "shellies/{}/online", "true", "false"
    POWER, ENERGY, RELAY = "shellies/{}/relay/0/power", "shellies/{}/relay/0/energy", "shellies/{}/relay/0"
    FILTERS = AVAILABILITY, POWER, ENERGY, RELAY

    def _readings(self, clock_s: float) -> dict[str, object]:
        return {self.POWER: self._measure(0, 2000), self.ENERGY: int(self._counter * 60)}

    def _discovery(self) -> tuple[str, object]:
        return "shellies/{}/announce", {"id": self.name, "mac": self._mac, "new_fw": False}

    def _command(self, number: int) -> object:
        return "on" if number % 2 else "off"

    def respond(self, command: bytes) -> list[Message]:
        return [self._message("response", self.RELAY, command.decode(errors="replace"))]


class ShellyPlus(Device):
    """A Shelly of the second generation, which uses JSON-RPC."""

    PREFIX, COMMANDS = "shellyplus1pm", "{}/rpc"
    AVAILABILITY, ONLINE, OFFLINE = "{}/online", "true", "false"
    FILTERS = AVAILABILITY, "{}/events/rpc"

    def _readings(self, clock_s: float) -> dict[str, object]:
        switch = {"id": 0, "apower": self._measure(0, 2000), "aenergy": {"total": self._counter}}
        frame = {"src": self.name, "dst": f"{self.name}/events", "method": "NotifyStatus"}
        return {"{}/events/rpc": frame | {"params": {"ts": round(clock_s, 2), "switch:0": switch}}}

    def _discovery(self) -> tuple[str, object]:
        return "{}/announce", {"id": self.name, "mac": self._mac, "gen": 2}

    def _command(self, number: int) -> object:
        return {"id": number, "src": "application", "method": "Switch.Set", "params": {"id": 0, "on": number % 2 == 1}}


class Tracker(Device):
    """An OwnTracks tracker that drives to and fro. Its will has the same topic as its positions."""

    PREFIX, COMMANDS = "vans/van", "owntracks/{}/cmd"
    AVAILABILITY, ONLINE, OFFLINE = "owntracks/{}", None, f'{{"_type":"lwt","tst":{START_S:.0f}}}'
    FILTERS = (AVAILABILITY,)
    _lat, _lon = 40.42, -3.7

    def _readings(self, clock_s: float) -> dict[str, object]:
        self._lat, self._lon = (round(one + self._random.uniform(-1e-3, 1e-3), 6) for one in (self._lat, self._lon))
        motion = {"lat": self._lat, "lon": self._lon, "vel": self._measure(0, 90), "trip": int(self._counter * 30)}
        return {"owntracks/{}": {"_type": "location", "tid": self._mac[:2], "tst": int(clock_s)} | motion}

    def _discovery(self) -> tuple[str, object]:
        return "owntracks/{}/info", {"_type": "card", "name": self.name}

    def _command(self, number: int) -> object:
        return {"_type": "cmd", "action": "reportLocation"}


@dataclass(frozen=True)
class Profile:
    """One MQTT client: a device, a bridge with its sensors, or an application."""

    name: str
    version: int
    """The protocol level: 4 for MQTT 3.1.1, or 5."""
    persistent: bool
    qos: int
    """The QoS of its publications. Wills and subscriptions have QoS 1."""
    subscriptions: tuple[str, ...]
    devices: tuple[Device, ...] = ()
    will: Message | None = None
    bridge: tuple[Message, ...] = ()
    """What a bridge publishes about itself after every login."""

    def filters(self) -> list[str]:
        """Return the topic filters that match all messages of this client."""
        return [one.topic for one in self.bridge] + [one for device in self.devices for one in device.filters()]

    def death(self, device: Device) -> Message:
        """Return the message that announces a device's loss of power."""
        return device.offline("availability" if self.bridge else "will")


def _bridge_messages(site: str, sensors: tuple[Device, ...]) -> list[Message]:
    """Return a bridge's will, followed by its birth messages. `bridge/info` has over 500 attributes."""
    schema = {f"option_{number}": {"type": "number", "default": number} for number in range(260)}
    exposes = [{"property": name, "type": "numeric", "access": 1} for name in ("temperature", "humidity", "battery")]
    listed = [{"friendly_name": one.name.partition("/")[2], "definition": {"exposes": exposes}} for one in sensors]
    parts: list[tuple[Kind, str, Any]] = [
        ("will", "state", ZigbeeSensor.OFFLINE),
        ("availability", "state", ZigbeeSensor.ONLINE),
        ("discovery", "info", {"version": "2.6.0", "permit_join": False, "config_schema": schema}),
        ("discovery", "devices", listed),
    ]
    return [Message(kind, None, f"zigbee2mqtt/{site}/bridge/{end}", _encode(body), True) for kind, end, body in parts]


MODELS: tuple[type[Device], ...] = (ZigbeeSensor, TasmotaPlug, ShellyPlug, ShellyPlus, Tracker)


def profiles(count: int, seed: int) -> list[Profile]:
    """Return the clients of `count` devices. Fleets with different seeds share no name or topic.

    The five models and twelve settings take turns, so 18 devices have all of both, and 84 have every combination.
    """
    settings = list(itertools.product((4, 5), (False, True), (0, 1, 1)))
    random.Random(seed).shuffle(settings)
    clients: list[Profile] = []
    while count > 0:
        number = len(clients)
        model, setting = MODELS[number % len(MODELS)], settings[number % len(settings)]
        name = f"{model.PREFIX}-{seed}-{number}"
        devices: tuple[Device, ...]
        if model is ZigbeeSensor:
            devices = tuple(model(f"{name}/Room {room}") for room in range(min(count, SENSORS_PER_BRIDGE)))
            will, *bridge = _bridge_messages(name, devices)
        else:
            devices = (model(name),)
            will, bridge = devices[0].offline("will"), []
        commands = tuple(one.COMMANDS.format(one.name) for one in devices)
        clients.append(Profile(name.replace("/", "-"), *setting, commands, devices, will, tuple(bridge)))
        count -= len(devices)
    return clients


def history(
    count: int, seed: int, rounds: int, period_s: float = 10.0, start_s: float = START_S
) -> Iterator[tuple[float, Message]]:
    """Yield what a subscriber to `#` would receive, with Unix times. Devices die, and return up to 20 rounds later."""
    chance, clients = random.Random(seed), profiles(count, seed)
    devices = [(client, device) for client in clients for device in client.devices]
    first_round = {device: 0 for _, device in devices}
    yield from ((start_s, message) for client in clients for message in client.bridge)
    for turn, (at, (client, device)) in itertools.product(range(rounds), enumerate(devices)):
        if turn < first_round[device]:
            continue
        now_s = start_s + (turn + at / count) * period_s
        messages = (device.birth() if turn == first_round[device] else []) + device.report(now_s)
        if chance.random() < COMMAND:
            command = device.command()
            messages += [command, *device.respond(command.payload)]
        if chance.random() < OUTAGE:
            first_round[device] = turn + chance.randint(2, 20)
            device.reset()
            messages.append(client.death(device))
        yield from ((now_s, message) for message in messages)
