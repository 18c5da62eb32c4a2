"""The case in which many devices send a large packet at once, as cameras do after an outage."""

import time

from bench.stress.clients import Receiver
from bench.stress.run import Run


async def at_once(run: Run) -> None:
    await run.start()
    receiver = Receiver(run.crowd, "archive", "cameras/#")
    await run.subscribe([receiver], stay=True)
    cameras = await run.publishers(run.size.uploads)
    packets = [camera.encode(f"cameras/{camera.name}", run.size.upload_bytes) for camera in cameras]
    run.server.leave_spare(run.size.upload_spare_mb)
    with run.metering():
        began = time.monotonic()
        for camera, packet in zip(cameras, packets, strict=True):
            camera.send(packet)
        for camera in cameras:
            await run.acknowledged(camera)
        await run.delivered(len(cameras))
        run.results["all have arrived after, s"] = time.monotonic() - began
    run.audit(cameras, [receiver])
