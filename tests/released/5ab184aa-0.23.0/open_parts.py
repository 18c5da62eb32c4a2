"""Open the data that 5ab184aa has left with the checkout at hand, continue the work, and compare all results.

    uv run python open_parts.py [crashed]
"""

import re
import sys
from pathlib import Path

sys.dont_write_bytecode = True

from jetty import PREVIOUS, READERS, Harbour, config, depot, reader  # noqa: E402
from support import Document, write  # noqa: E402

previous = depot.script(PREVIOUS / "open_parts.py")


async def policies(broker: Harbour) -> Document:
    write(reading := broker.file.with_name("reading.json"), '{"topic": "orders/new"}')
    said = {user: await broker.command("why", f"{user}/reader/0", reading, "--json", codes=(0, 1)) for user in READERS}
    return {user: re.findall(r'"policy": *"(\w+)"', text) for user, text in said.items()}


async def crashed(folder: Path) -> Document:
    """A login sets a session's policy anew, so only the answer from before it shows what was stored."""
    depot.unpack("crashed", folder)
    broker = Harbour(folder, config("edge.yaml"))
    async with broker.serving():
        found = {"stored policies": await policies(broker)}
        sensor = await broker.device("sensor")
        await sensor.publish("orders/new", "after")
        await sensor.publish("orders/end", "")
        await sensor.close()
        devices = {user: await reader(broker, user) for user in READERS}
        for user, device in devices.items():
            found[user] = {"present": device.present, "orders": [one["payload"] for one in await device.until("orders/end")]}
        found["policies after a login"] = await policies(broker)
        for device in devices.values():
            await device.close()
    return found


previous.PARTS = {"crashed": crashed}

if __name__ == "__main__":
    sys.exit(previous.main())
