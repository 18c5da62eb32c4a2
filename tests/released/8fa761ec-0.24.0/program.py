"""A program written against 8fa761ec, with what is new since 5ab184aa. It has to keep working, unchanged.

    uv run python program.py URL         URL: as for the earlier programs, and not used

Prints a line for each group; exits with 1 if a check fails, and reports what broke. The SDK has nothing new. The status
and growth need a cluster's configuration, so the program starts a `kittiwake up` of its own.
"""

from __future__ import annotations

import asyncio
import socket
import sys

sys.dont_write_bytecode = True

from slipway import Harbour, config, printed  # noqa: E402
from support import Document, equal, run, scratch, take, until  # noqa: E402


async def load(broker: Harbour) -> None:
    def shares(status: Document) -> list[float | None]:
        return [(one.get("measures") or {}).get("load_share") for one in status["members"]]

    async def measured() -> Document | None:
        status = await printed(broker, "status")
        return None if None in shares(status) else status

    status = await until("the load of every slice", measured)
    equal({0 <= one <= 1 for one in shares(status)}, {True}, "each slice's load is a fraction")
    equal(0 <= status["load"]["share"] <= 1, True, "the cluster's load is a fraction")
    equal([status["load"][name] for name in ("capacity_per_s", "saturation")], [None, None], "an idle cluster")


async def used_ports(broker: Harbour) -> None:
    with socket.create_server(("127.0.0.1", broker.port + 1)), socket.create_server(("127.0.0.1", broker.mqtt + 1)):
        await broker.command("scale", "workers=2")
        equal((await printed(broker, "status"))["workers"], 2, "a worker is added although its ports are in use")
        async with broker.connect() as client, client.subscribe("exists n") as stream:
            await client.publish({"n": 1})
            equal((await take(stream, 1))[0].attributes["n"], 1, "the grown cluster delivers")


async def main() -> int:
    with scratch() as folder:
        broker = Harbour(folder, config("site.yaml"))
        async with broker.serving("up"):
            return await run([load, used_ports], broker)


if __name__ == "__main__":
    sys.exit(asyncio.run(main()) if len(sys.argv) == 2 else __doc__)
