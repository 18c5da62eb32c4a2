"""The cases in which many persistent sessions get the same messages."""

import time
from collections.abc import Awaitable, Callable

from bench.common.brokers import sessions_of
from bench.stress.clients import Receiver
from bench.stress.meter import Meter
from bench.stress.run import FailureError, Run

TOPIC, FILTER = "all/settings", "all/#"
WARM_UP = 5
"""The number of messages before the measurement of `one_at_a_time`."""


def _receivers(run: Run, count: int) -> list[Receiver]:
    return [Receiver(run.crowd, f"device-{number}", FILTER) for number in range(count)]


async def _send_file(run: Run, disturb: Callable[[Meter], Awaitable[None]] | None = None) -> None:
    """Send the file, call `disturb` when it is acknowledged, and then let the offline half fetch it too."""
    receivers = _receivers(run, run.size.file_sessions)
    online, offline = receivers[::2], receivers[1::2]
    await run.subscribe(offline, stay=False)
    await run.subscribe(online, stay=True)
    [publisher] = await run.publishers(1)
    if len(run.server.broker.pids) > 1:
        run.results["sessions to move"] = sum((await sessions_of(run.server.broker))[1:])
    await run.until_idle()
    with run.metering() as meter:
        began = time.monotonic()
        publisher.publish(TOPIC, run.size.file_bytes)
        await run.acknowledged(publisher)
        run.results["acknowledged after, s"] = publisher.acknowledged_at - began
        if disturb is not None:
            run.may_disconnect = True
            await disturb(meter)
        await run.delivered(len(online))
        run.bring_back(offline, 1)
        await run.delivered(len(receivers))
        run.results["all have it after, s"] = time.monotonic() - began
        await run.until_idle()
    run.audit([publisher], receivers)


async def file(run: Run) -> None:
    await run.start()
    await _send_file(run)


async def file_and_kill(run: Run) -> None:
    async def restart(meter: Meter) -> None:
        meter.sample()
        run.server.kill()
        await run.server.stop()
        await run.start()

    await run.start()
    await _send_file(run, restart)


async def file_and_scale_in(run: Run) -> None:
    async def scale_in(_: Meter) -> None:
        if not run.results.get("sessions to move"):
            raise FailureError("the second worker has no session")
        await run.server.scale(1)

    await run.start("up")
    await run.server.scale(2)
    await _send_file(run, scale_in)


async def offline(run: Run) -> None:
    await run.start()
    receivers, count = _receivers(run, run.size.offline_sessions), run.size.readings
    await run.subscribe(receivers, stay=False)
    [publisher] = await run.publishers(1)
    await run.until_idle()
    with run.metering():
        publisher.publish(TOPIC, count=count)
        await run.acknowledged(publisher)
        await run.until_idle()
    run.bring_back(receivers, count)
    await run.delivered(count * len(receivers))
    run.audit([publisher], receivers)


async def one_at_a_time(run: Run) -> None:
    async def send(count: int) -> None:
        for _ in range(count):
            publisher.publish(TOPIC)
            await run.acknowledged(publisher)
            await run.delivered(publisher.acknowledged * len(receivers))

    await run.start()
    receivers, count = _receivers(run, run.size.subscribers), run.size.readings
    await run.subscribe(receivers, stay=True)
    [publisher] = await run.publishers(1)
    await send(WARM_UP)
    await run.until_idle()
    with run.metering():
        began = time.monotonic()
        await send(count)
        run.results["time per message, ms"] = 1e3 * (time.monotonic() - began) / count
    run.results["CPU time per delivery, µs"] = 1e6 * run.results["CPU time, s"] / (count * len(receivers))
    run.audit([publisher], receivers)
