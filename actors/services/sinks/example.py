"""Sends one example to a sink's destination, for `kittiwake sink test` and the console."""

import asyncio
import contextlib
import time

from cluster.config import Config
from cluster.config.sinks import Sink
from cluster.errors import KittiwakeError

EXAMPLE = '{"test": true}'


async def send_example(config: Config, name: str, settings: Sink, payload: bytes) -> str:
    """Write encoded attributes to a sink's destination, and describe the success. Raises KittiwakeError."""
    from actors.broker.clients.admin_client import open_admin
    from actors.services.sinks.consumer import UndeliverableError
    from actors.services.sinks.messages import TEST_PUBLISHER
    from actors.services.sinks.sink import open_destination
    from cluster.client import Notification

    run = (TEST_PUBLISHER, time.time_ns(), time.time_ns() // 1000)  # publisher, instance, acceptance time
    example = Notification(run, 1, payload, (), 0, None, 1)
    async with open_destination(name, settings, None) as destination:
        try:
            await destination.write([example])
        except UndeliverableError as error:
            raise KittiwakeError(f"the destination refuses this reading: {error}") from error
    # The destination works, so the sink's backlog need not wait for its next attempt.
    with contextlib.suppress(KittiwakeError):  # the cluster need not be running
        await (await asyncio.to_thread(open_admin, config))._retry_sink(name)
    return f"the destination of {name} accepted the example" + (", which was rolled back" * bool(settings.postgres))
