"""The cases in which fleets of `bench.overload` flood the broker, each device with 20 readings in flight."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Sequence
from statistics import median

from bench.devices.clients import PUBACK, PUBLISH, SUBACK, SUBSCRIBE, mqtt_packet, mqtt_text
from bench.overload.mqtt.case import CONDITIONS, NUMBER_AT, Case
from bench.overload.mqtt.fleet import Device, Fleet
from bench.overload.mqtt.ledger import NUMBER_BITS, Received, audit
from bench.overload.mqtt.network import Address, start
from bench.overload.mqtt.subscribers import Observations, Subscribers
from bench.stress.clients import READING_BYTES, Publisher, Receiver, payload_of
from bench.stress.paho_device import PahoDevice
from bench.stress.run import FailureError, Run

SUBSCRIBERS, RECEIVED, TWIN, UNRELATED = "subscribers", "device", "twin", "unrelated"
"""The names of the load's processes. The subscribers get only the fleet RECEIVED."""
PAHO_BYTES = 200_000
SMALL_WINDOW, TURNS = 20, 3
POLL_S = 0.05


class CommandedDevice(Device):
    """A flooding device that also subscribes to its own commands."""

    fleet: CommandedFleet

    def on_connected(self, *, has_session: bool) -> None:
        if not has_session:
            self.send(mqtt_packet(SUBSCRIBE, b"\0\1" + mqtt_text(f"commands/{self.index}") + b"\1"))
        super().on_connected(has_session=has_session)

    def on_packet(self, kind: int, data: bytes, begin: int, end: int) -> None:
        if kind == SUBACK:
            self.fleet.subscribed += 1
        elif kind & 0xF0 == PUBLISH:
            payload = data[end - READING_BYTES : end]
            self.send(mqtt_packet(PUBACK, data[end - READING_BYTES - 2 : end - READING_BYTES]))
            self.fleet.commands.append((self.index, int(payload[NUMBER_AT : NUMBER_AT + 7]), self.fleet.now))
        else:
            super().on_packet(kind, data, begin, end)


class CommandedFleet(Fleet):
    def __init__(self, address: Address, case: Case) -> None:
        self.subscribed = 0
        self.commands: list[tuple[int, int, float]] = []
        """The device, the number and the arrival time of each command."""
        super().__init__(address, case, busy=CommandedDevice)

    def is_ready(self) -> bool:
        return super().is_ready() and self.subscribed >= self.case.devices

    def command_count(self) -> int:
        return len(self.commands)

    def received_commands(self) -> list[tuple[int, int, float]]:
        return self.commands


async def _drain(run: Run, fleet: str) -> None:
    """Stop a fleet, and wait until its readings are acknowledged and delivered, or nothing moves."""
    await run.call(fleet, "stop")
    progress, progressed_at = None, time.monotonic()
    while time.monotonic() < progressed_at + run.patience_s:
        counts = await run.call(fleet, "counts")
        delivered = (await run.call(SUBSCRIBERS, "counts"))["delivered"] if fleet == RECEIVED else counts["sent"]
        if not counts["in_flight"] and delivered >= counts["sent"]:
            return
        if progress != (progress := (counts["acknowledged"], delivered)):
            progressed_at = time.monotonic()
        await asyncio.sleep(POLL_S)
    if counts["in_flight"]:
        raise FailureError(f"{counts['in_flight']:,} readings were not acknowledged")


async def _audit_fleet(run: Run) -> None:
    devices, _ = await run.call(RECEIVED, "ledger")
    seen: Observations = await run.call(SUBSCRIBERS, "observations")
    run.check(audit(devices, seen.received))
    if disconnects := sum([(await run.call(name, "counts"))["disconnects"] for name in run.workers.pids]):
        raise FailureError(f"{disconnects:,} clients were disconnected")
    if wills := seen.absences["will"]:
        raise FailureError(f"{len(wills):,} wills of living clients were published")


async def _flood(run: Run, fleet: str, seconds: float) -> float:
    """Let a fleet flood, and return its rate after the first quarter of the time."""
    await run.call(fleet, "close_loop")
    await asyncio.sleep(seconds / 4)
    before, began = await run.call(fleet, "counts"), time.monotonic()
    await asyncio.sleep(seconds * 3 / 4)
    after = await run.call(fleet, "counts")
    return float(after["acknowledged"] - before["acknowledged"]) / (time.monotonic() - began)


async def _wait_at_most(seconds: float, is_done: Callable[[], object]) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            while not is_done():
                await asyncio.sleep(POLL_S)


async def _commands_took_s(run: Run, backend: Publisher, sent_at: float) -> float:
    """Check that each device has got its own command once, and return the time until the last one arrived."""
    await run.acknowledged(backend)
    deadline = time.monotonic() + run.patience_s
    while await run.call(RECEIVED, "command_count") < len(backend.sizes) and time.monotonic() < deadline:
        await asyncio.sleep(POLL_S)
    commands = await run.call(RECEIVED, "received_commands")
    # A command at another device gets a key that was never sent, which the audit counts as unexpected.
    keys = [number if number == device else 1 << NUMBER_BITS for device, number, _ in sorted(commands)]
    run.check(audit([backend.ledger], [Received(keys)], is_shared=True))
    return float(max(arrived_at for _, _, arrived_at in commands)) - sent_at


async def _paho_devices(run: Run, stack: contextlib.AsyncExitStack, names: Sequence[str]) -> list[PahoDevice]:
    devices = []
    for name in names:
        devices.append(device := PahoDevice(run.crowd.address, name))
        stack.push_async_callback(asyncio.to_thread, device.close)
    await run.until(lambda: all(one.is_connected for one in devices), "a paho client could not log in")
    return devices


async def storm(run: Run) -> None:
    """Send a file, commands and paho's messages during a storm. Its first sixth has only the fleet's readings."""
    size, case = run.size, Case(devices=run.size.storm_devices)
    await run.start(conditions=CONDITIONS)
    await start(run.workers, SUBSCRIBERS, Subscribers, run.crowd.address, case)
    await start(run.workers, RECEIVED, CommandedFleet, run.crowd.address, case)
    archive = Receiver(run.crowd, "archive", "files/#")
    await run.subscribe([archive], stay=True)
    camera, backend = await run.publishers(2)
    async with contextlib.AsyncExitStack() as stack:
        large, chatty = await _paho_devices(run, stack, ["large", "chatty"])
        ends_at = time.monotonic() + size.storm_s
        run.results["the storm's readings/s"] = await _flood(run, RECEIVED, size.storm_s / 6)
        upload = large.publish(payload_of(0, 0, PAHO_BYTES), qos=1)
        for number in range(size.paho_messages):
            chatty.publish(b"%d" % number, qos=0)
        file_sent_at = time.monotonic()
        camera.publish("files/map", size.file_bytes)
        await _wait_at_most(size.storm_s / 6, lambda: archive.keys)
        commands_sent_at = time.monotonic()
        backend.send(b"".join(backend.encode(f"commands/{device}") for device in range(case.devices)))
        await asyncio.sleep(ends_at - time.monotonic())
        run.results["the storm went on for, s"] = time.monotonic() - file_sent_at
        await _drain(run, RECEIVED)
        await run.delivered(1)
        run.results["the file arrived after, s"] = archive.completed_at - file_sent_at
        run.results["all commands arrived after, s"] = await _commands_took_s(run, backend, commands_sent_at)
        run.results["paho's timeouts"] = timeouts = large.disconnects + chatty.disconnects
        if timeouts:
            raise FailureError(f"living paho clients lost their connection {timeouts} times")
        await run.until(upload.is_published, "paho's message was not acknowledged")
    await run.acknowledged(camera)
    run.audit([camera], [archive])
    await _audit_fleet(run)


async def small_window(run: Run) -> None:
    """Compare a fleet's rate beside a fleet that the subscriber receives with its rate beside a twin of that one."""
    case = Case(devices=run.size.fleet_devices, subscriber_window=SMALL_WINDOW)
    await run.start()
    await start(run.workers, SUBSCRIBERS, Subscribers, run.crowd.address, case)
    for name in (RECEIVED, TWIN, UNRELATED):
        await start(run.workers, name, Fleet, run.crowd.address, case, name)

    async def rates_beside(neighbour: str) -> tuple[float, float]:
        rates = await asyncio.gather(_flood(run, UNRELATED, run.size.fleet_s), _flood(run, neighbour, run.size.fleet_s))
        await asyncio.gather(_drain(run, UNRELATED), _drain(run, neighbour))
        return rates[0], rates[1]

    await rates_beside(TWIN)  # warms up
    turns = [(*await rates_beside(TWIN), *await rates_beside(RECEIVED)) for _ in range(TURNS)]
    alone, _, beside, received = map(median, zip(*turns, strict=True))
    run.results["the unrelated fleet without it, readings/s"] = alone
    run.results["the unrelated fleet with it, readings/s"] = beside
    if alone:
        run.results["the unrelated fleet keeps"] = beside / alone
    run.results["the subscriber's fleet, readings/s"] = received
    await _audit_fleet(run)
