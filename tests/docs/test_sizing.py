"""The sizing guide agrees with `kittiwake autoscaler plan`."""

import json
import math
import re

from click.testing import CliRunner

from actors.tools.commands.capacity_plan import plan
from tests.support import manual


def test_the_plan_gives_the_workers_memory_and_time_of_the_table():
    page = manual.page("how-to/size-a-cluster.md").replace(",", "")
    rows = re.findall(r"(?m)^\| (\d+) \| (\d+) \| (\d+) \| (\d+) \| (\d+) GB \| (\d+) s \|", page)
    assert len(rows) == 4
    for devices, rate, *columns in rows:
        options = f"--devices {devices} --subscriptions {devices} --rate {rate} --notifications 1 --mqtt-share 1 --json"
        plain, tls = (json.loads(CliRunner().invoke(plan, options + flag).output) for flag in ("", " --tls"))
        memory_gb, return_s = math.ceil(tls["devices"]["memory_bytes"] / 1e9), round(tls["devices"]["return_s"])
        assert list(map(int, columns)) == [tls["workers"]["count"], plain["workers"]["count"], memory_gb, return_s]
