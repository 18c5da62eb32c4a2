"""Reports the cluster's workers, and at the end its operations: `python watcher.py CONFIGURATION FOLDER`.

It runs with the measured checkout's packages, because a coordinator may not understand another version. A policy is
paused until the first line of the standard input, and the end of that input ends the program.
"""

import asyncio
import json
import select
import sys
from pathlib import Path
from typing import Any

from actors.broker.clients.admin_client import open_admin
from actors.broker.monitoring.status_text import use_of
from autoscaler.explain import text_of
from cluster.config import load_config
from cluster.errors import KittiwakeError
from cluster.messages.documents import ClusterStatus

INTERVAL_S = 0.5


def sample_of(status: ClusterStatus) -> dict[str, Any]:
    """Return the number of processes with slices, and each one's clients and load. A split counts as growth."""
    processes: dict[object, list[Any]] = {}
    for member in sorted(status["members"], key=lambda one: (one["layer"] != "connection_point", one["slot"])):
        if "pid" in member:
            processes.setdefault((member["host"], member["pid"]), []).append(member)
    matchers = [one.get("measures", {}) for one in status["members"] if one["layer"] == "matcher"]
    return {
        "matching": max((one.get("useful_share") or 0 for one in matchers), default=0),
        "workers": max(len(processes), 1),
        "clients": [sum(one.get("counters", {}).get("connections", 0) for one in own) for own in processes.values()],
        "busy": [round(100 * use_of(own)) for own in processes.values()],
    }


async def watch(path: Path, folder: Path) -> None:
    admin = open_admin(config := load_config(path))
    if config.autoscaler:
        await admin.autoscaler("pause")
    with (folder / "status.jsonl").open("w") as statuses:
        while True:
            if select.select([sys.stdin], [], [], 0)[0]:
                if not sys.stdin.readline():
                    break
                if config.autoscaler:
                    await admin.autoscaler("resume")
            try:
                status = await admin.status()
            except KittiwakeError as error:
                print(f"no status: {error}", file=sys.stderr)
            else:
                print(json.dumps(sample_of(status)), flush=True)
                print(json.dumps({key: one for key, one in status.items() if key != "members"}), file=statuses)
            await asyncio.sleep(INTERVAL_S)
    (folder / "operations.json").write_text(json.dumps(await admin.transitions()))
    if config.autoscaler:
        (folder / "explain.txt").write_text(text_of(await admin.autoscaler("explain", count=500)))


if __name__ == "__main__":
    asyncio.run(watch(Path(sys.argv[1]), Path(sys.argv[2])))
