"""The case in which sessions that never return fill the budget of all queues, while others receive alarms."""

import asyncio
import contextlib
import math
import time

from bench.stress.clients import Publisher, Receiver
from bench.stress.run import FailureError, Run
from cluster.config import Config

WINDOWS = (1, 10, 20, 1000)
"""The Receive Maximum of each connected subscriber."""
OVERFILL = 1.25
"""The forgotten sessions get this multiple of the budget."""
SPARE_QUEUES = 2
"""Their own quotas add up to this multiple of the budget, so that the budget is the limit that they reach."""
COUNTED_BYTES = 100
"""A queued reading takes at least this much of the budget."""
ALARMS_PER_FILE = 10


def _camera_topic(number: int) -> str:
    return f"cameras/{number}"


async def _fill(run: Run, camera: Publisher, total_bytes: int, queue_bytes: int) -> int:
    """Fill the budget, and return the number of forgotten sessions that get files.

    Each has a topic of its own, because a message that they shared would count only once. One more gets readings, which
    fill the space that is too small for a file.
    """
    sessions, file_bytes = SPARE_QUEUES * total_bytes // queue_bytes, run.size.file_bytes
    forgotten = [Receiver(run.crowd, f"forgotten-{one}", _camera_topic(one)) for one in range(sessions + 1)]
    await run.subscribe(forgotten, stay=False)
    for number in range(math.ceil(OVERFILL * total_bytes / file_bytes)):
        camera.publish(_camera_topic(number % sessions), file_bytes)
        await run.acknowledged(camera)
    camera.publish(_camera_topic(sessions), count=2 * file_bytes // COUNTED_BYTES)
    await run.acknowledged(camera)
    return sessions


async def alarms(run: Run) -> None:
    size, defaults = run.size, Config().durable
    total_bytes = size.budget_bytes or defaults.total_bytes
    queue_bytes = defaults.queue_bytes * total_bytes // defaults.total_bytes
    smaller = {"durable": {"total_bytes": total_bytes, "queue_bytes": queue_bytes}} if size.budget_bytes else {}
    await run.start("edge", **smaller)
    connected = {f"window of {one:,}": Receiver(run.crowd, f"window-{one}", "alarms/#", one) for one in WINDOWS}
    absent = Receiver(run.crowd, "absent", "alarms/#")
    await run.subscribe(list(connected.values()), stay=True)
    await run.subscribe([absent], stay=False)
    returns_at = time.monotonic() + size.absence_s
    sensor, camera = await run.publishers(2)
    with run.metering():
        sessions = await _fill(run, camera, total_bytes, queue_bytes)
        for number in range(size.alarms):
            await asyncio.sleep((returns_at - time.monotonic()) / (size.alarms - number))
            if not number % ALARMS_PER_FILE:  # takes back any space that the broker has freed
                camera.publish(_camera_topic(number // ALARMS_PER_FILE % sessions), size.file_bytes)
                await run.acknowledged(camera)
            sensor.publish("alarms/fire")
            await run.acknowledged(sensor)
        run.bring_back([absent], size.alarms)
        receivers = connected | {"after an absence": absent}
        with contextlib.suppress(FailureError):  # the audit names the loss
            await run.delivered(size.alarms * len(receivers))
    run.results |= {f"alarms received, {title}": len(set(one.keys)) for title, one in receivers.items()}
    run.audit([sensor], list(receivers.values()))
