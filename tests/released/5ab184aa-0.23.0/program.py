"""A program written against 5ab184aa, with what is new since f96277a3. It has to keep working, unchanged.

    uv run python program.py URL         URL: of a running cluster without users, as `kittiwake up` prints it

Prints a line for each group; exits with 1 if a check fails, and reports what broke. The new settings need a broker
that is set up for them, so the program also starts a `kittiwake edge` of its own.
"""

from __future__ import annotations

import asyncio
import sys
import uuid
from dataclasses import dataclass
from typing import Any

sys.dont_write_bytecode = True

from jetty import Harbour, config  # noqa: E402
from support import WAIT_S, Device, equal, run, scratch, take  # noqa: E402

from kittiwake import connect  # noqa: E402

RUN = uuid.uuid4().hex[:12]


@dataclass
class Price:
    shop: str
    cents: int

    def __post_init__(self) -> None:
        self.cents *= 100


async def models(url: str) -> None:
    async with connect(url, connect_timeout_s=WAIT_S) as client, client.subscribe(f'shop == "{RUN}"') as stream:
        await client.publish(Price(RUN, 3))
        equal((await take(stream, 1))[0].attributes["cents"], 300, "publishing does not run __post_init__ again")


def own(broker: Harbour) -> list[Any]:
    async def hidden(_: str) -> None:
        async with broker.connect(flatten_lists=True) as client, client.subscribe("exists van and exists kittiwake.empty") as stream:
            await client.publish({"van": "a", "faults": []})
            equal(dict((await take(stream, 1))[0].attributes), {"van": "a"}, "only the filter sees kittiwake.empty")

    async def blocking(_: str) -> None:
        async def publish() -> None:
            for topic, payload in (*(("orders/new", one) for one in orders), ("orders/end", "")):
                await sensor.publish(topic, payload)

        orders = [str(n) for n in range(1000)]
        backend, sensor = [await Device.connect(broker.mqtt, name, "", "", kept=name == "backend") for name in ("backend", "sensor")]
        await backend.subscribe("orders/#")
        publishing = asyncio.create_task(publish())
        await asyncio.wait([publishing], timeout=3)  # the backend is slow
        equal([one["payload"] for one in await backend.until("orders/end")], orders, "nothing is dropped at the quota")
        await publishing
        for device in (backend, sensor):
            await device.close()

    return [hidden, blocking]


async def main(url: str) -> int:
    with scratch() as folder:
        broker = Harbour(folder, config("site.yaml"))
        async with broker.serving():
            return await run([models, *own(broker)], url)


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1])) if len(sys.argv) == 2 else __doc__)
