"""Write the files in `data/`.

    uv run python make_data.py       in a checkout of 5ab184aa

An edge with a blocking and a dropping persistent MQTT session is killed (SIGKILL). The expected results are those that
a copy gives now. Before they are written, they are compared with what the manual promises for this work.

Only this script uses the inner modules of the broker, to see that the files have the intended state.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys

sys.dont_write_bytecode = True

from jetty import DATA, PREVIOUS, READERS, Harbour, config, depot, reader  # noqa: E402
from open_parts import previous  # noqa: E402
from support import equal, scratch, write  # noqa: E402

from actors.storage.session_store import SessionFiles  # noqa: E402
from cluster.connection_point.durable.state import decode_state  # noqa: E402

sys.modules["open_parts"] = previous  # the earlier script imports its own neighbour of that name
before = depot.script(PREVIOUS / "make_data.py")
ORDERS = [str(n) for n in range(5)]


async def work(broker: Harbour) -> None:
    async with broker.serving() as process:
        for user in READERS:
            device = await reader(broker, user)
            await device.subscribe("orders/#")
            await device.close()
        sensor = await broker.device("sensor")
        for order in ORDERS:
            await sensor.publish("orders/new", order)
        await sensor.close()
        await asyncio.sleep(2)  # until the sessions' states are on disk
        before.kill(process)
    broker.file.unlink()


def main() -> None:
    with scratch() as folder:
        site = folder / "site"
        write(site / "data" / "users.yaml", config("users.yaml"))
        asyncio.run(work(Harbour(site, config("edge.yaml"))))
        before.pack("crashed", site)
        with contextlib.closing(SessionFiles(site / "data", 0, 1 << 20)) as files:
            states = [decode_state(one.state) for one in files.read().sessions]
        equal([one.client_id for one in states if one.blocks_all], ["boss/reader"], "the blocking sessions on disk")
    found = previous.all_of("crashed")
    policies = {"boss": ["block"], "device": ["drop_oldest"]}
    queues = {user: {"present": True, "orders": [*ORDERS, "after"]} for user in READERS}
    equal(found, queues | {"stored policies": policies, "policies after a login": policies}, "the sessions")
    (DATA / "expected.json").write_text(json.dumps({"crashed": found}, indent=1, sort_keys=True) + "\n", encoding="utf-8")
    print("released: data written, crashed")


if __name__ == "__main__":
    main()
