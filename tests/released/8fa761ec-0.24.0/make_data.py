"""Write the files in `data/`.

    uv run python make_data.py       in a checkout of 8fa761ec

A cluster with the shipped policy for workers records its load, is grown to two workers, and is stopped. The expected
results are those that a copy gives now. Before they are written, they are compared with what the manual promises for
this work.
"""

from __future__ import annotations

import asyncio
import json
import math
import sys

sys.dont_write_bytecode = True

from slipway import DATA, PREVIOUS, Harbour, depot, scaled  # noqa: E402
from open_parts import previous  # noqa: E402
from support import equal, scratch  # noqa: E402

sys.modules["open_parts"] = previous  # the earlier script imports its own neighbour of that name
before = depot.script(PREVIOUS / "make_data.py")
STEPS = 100


async def work(broker: Harbour) -> None:
    async def publish() -> None:
        for step in range(STEPS):
            await client.publish_many({"step": step, "n": n} for n in range(20))
            await asyncio.sleep(0.1)

    async with broker.serving("up"), broker.connect() as client:
        await publish()
        await broker.command("scale", "workers=2")
        await publish()
        await client.publish({"last": STEPS}, key="last", valid_for=math.inf)
    broker.file.unlink()


def main() -> None:
    with scratch() as folder:
        asyncio.run(work(scaled(site := folder / "site")))
        (site / "workers.yaml").unlink()
        before.pack("recorded", site)
    found = previous.all_of("recorded")
    promised = {"policies": ["workers"], "policy": "workers", "workers": 2, "retained": STEPS, "the recording continues": True}
    equal({name: found[name] for name in promised}, promised, "the restarted cluster")
    equal(found["recording"]["operations"], 1, "the recording has the growth")
    (DATA / "expected.json").write_text(json.dumps({"recorded": found}, indent=1, sort_keys=True) + "\n", encoding="utf-8")
    print("released: data written, recorded")


if __name__ == "__main__":
    main()
