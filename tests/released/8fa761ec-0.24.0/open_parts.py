"""Open the data that 8fa761ec has left with the checkout at hand, continue the work, and compare all results.

    uv run python open_parts.py [recorded]
"""

import json
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from slipway import PREVIOUS, depot, printed, scaled  # noqa: E402
from support import Document, command, take, until  # noqa: E402

previous = depot.script(PREVIOUS / "open_parts.py")


async def replayed(folder: Path) -> Document:
    """Return what a replay reads from the recording. Its predictions are left out, because the model may improve."""
    report = json.loads(await command("autoscaler", "replay", folder / "workers.yaml", "--on", folder / "data" / "signals", "--json"))
    return {
        "recording": {name: round(report["recording"][name]) for name in ("intervals", "first_s", "last_s", "operations")},
        "matcher seconds": round(3600 * report["runs"][0]["replica_hours"]["matcher"]),
        "policies": [one["name"] for one in report["runs"][1:]],
    }


async def recorded(folder: Path) -> Document:
    async def explained() -> Document | None:
        found = await printed(broker, "autoscaler", "explain")
        return found if found["observed"] else None

    depot.unpack("recorded", folder)
    broker = scaled(folder)
    found = await replayed(folder)
    signals = set((folder / "data" / "signals").iterdir())
    async with broker.serving("up"):
        found["policy"] = (await until("the autoscaler's first signals", explained))["policy"]
        found["workers"] = (await printed(broker, "status"))["workers"]
        async with broker.connect() as client, client.subscribe("exists last", initial="valid") as stream:
            found["retained"] = (await take(stream, 1))[0].attributes["last"]
    found["the recording continues"] = signals < set((folder / "data" / "signals").iterdir())
    await replayed(folder)  # old and new files are read together
    return found


previous.PARTS = {"recorded": recorded}

if __name__ == "__main__":
    sys.exit(previous.main())
