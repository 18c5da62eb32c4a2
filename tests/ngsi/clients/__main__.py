"""Runs two FIWARE clients against `kittiwake ngsi`, with Madrid's stations as entities and a day of their readings.

    python -m tests.ngsi.clients MADRID_FOLDER --filip PYTHON --iotagent NODE_MODULES

PYTHON is the interpreter of an environment with `filip`, and NODE_MODULES contains `iotagent-node-lib`. Each client
subscribes to NO2 above a limit, sends the readings and checks its queries. This script checks the notifications.
"""

import argparse
import asyncio
import itertools
import json
import os
import tempfile
from pathlib import Path

from cluster.readings.madrid import MadridYear
from tests.ngsi.support import processes
from tests.support.web.ngsi import endpoint

HERE = Path(__file__).parent
LIMIT = 30


async def main(options):
    with_no2 = (one for one in MadridYear(options.madrid) if "no2" in one)
    readings = list(itertools.islice(with_no2, 24 * 24))
    commands = {
        "filip": [options.filip, "-I", HERE / "with_filip.py"],
        "iotagent-node-lib": ["node", HERE / "with_iotagent.js"],
    }
    with tempfile.TemporaryDirectory() as directory:
        async with endpoint() as hook, processes(Path(directory)) as (_, _, api):
            for name, command in commands.items():
                given = {"url": api.url, "endpoint": hook.url, "limit": LIMIT, "readings": readings}
                process = await asyncio.create_subprocess_exec(
                    *command, stdin=asyncio.subprocess.PIPE, env=os.environ | {"NODE_PATH": options.iotagent}
                )
                await process.communicate(json.dumps(given).encode())
                assert process.returncode == 0, f"{name} has failed"
                latest, expected = {}, []
                for one in readings:
                    if one["no2"] > LIMIT and one["no2"] != latest.get(one["station_id"]):
                        expected.append((f"Station:{one['station_id']}", one["no2"]))
                    latest[one["station_id"]] = one["no2"]
                entities = [(await hook.next()).entity for _ in expected]
                notified = [(one["id"], one["no2"]["value"]) for one in entities]
                assert sorted(notified, key=lambda one: one[0]) == sorted(expected, key=lambda one: one[0])
                assert hook.received.empty()
                print(
                    f"{name}: {len(latest)} stations, {len(readings)} readings, {len(notified)} notifications in order"
                )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="tests.ngsi.clients", description=__doc__.partition("\n")[0])
    parser.add_argument("madrid", type=Path)
    parser.add_argument("--filip", required=True, metavar="PYTHON")
    parser.add_argument("--iotagent", required=True, metavar="NODE_MODULES")
    asyncio.run(main(parser.parse_args()))
