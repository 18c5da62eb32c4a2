"""The sizing guide agrees with `kittiwake autoscaler plan`."""

import json
import re

from click.testing import CliRunner

from actors.commands.capacity_plan import plan
from tests.support import manual


def test_the_plan_gives_the_workers_of_the_table():
    rows = re.findall(r"(?m)^\| (\d+) \| (\d+) \| (\d+) \|", manual.page("how-to/size-a-cluster.md").replace(",", ""))
    assert len(rows) == 4
    for devices, rate, workers in rows:
        options = f"--devices {devices} --subscriptions {devices} --rate {rate} --notifications 1 --mqtt-share 1 --json"
        assert json.loads(CliRunner().invoke(plan, options).output)["workers"]["count"] == int(workers)
