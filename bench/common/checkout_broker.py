"""Runs the broker of the checkout in the working directory, with one process per layer, until standard input closes.

Prints the cluster's status as a JSON line at the start, and again for each line of input. This script runs inside other
checkouts too, so it uses only interfaces that every release has.

    python -P checkout_broker.py DATA_DIRECTORY GATHER_MS ROLE_LOST_MS none|matched|all [MQTT_SECTION_AS_JSON]
"""

from __future__ import annotations

import asyncio
import json
import os
import sys

import msgspec

from actors.launch import launch
from cluster.config import ClientPort, Config, Flow, MqttSettings, OutputSettings, Timing


async def serve(directory: str, gather_ms: int, role_lost_ms: int, stores: str, mqtt: str = "{}") -> None:
    config = Config(
        name="devices",
        data_directory=directory,
        client_port=ClientPort(port=0),
        mqtt=msgspec.convert(json.loads(mqtt) | {"port": 0}, MqttSettings),
        flow=Flow(gather_ms=gather_ms),
        timing=Timing(role_lost_ms=role_lost_ms),
        output=OutputSettings(path=None if stores == "none" else "output", all=stores == "all"),
    )
    with os.fdopen(os.dup(1), "w") as replies:
        os.dup2(2, 1)  # keeps the output of Ray's processes out of the replies
        async with launch(config) as broker:
            while True:
                print(json.dumps(await broker.status()), file=replies, flush=True)
                if not await asyncio.to_thread(sys.stdin.readline):
                    return


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), *sys.argv[4:]))
