"""A detached cluster runs the pipeline beside its coordinator."""

import asyncio
import json
import os
import signal

import pytest

from actors.broker.clients.admin_client import read_status
from cluster.config import load_config
from tests.live.nodes_support import pytestmark  # noqa: F401
from tests.live.ray_nodes import ray_cluster
from tests.live.support import Machine, settings_for
from tests.support.output.pipeline_oracle import eventually, rows_of
from tests.support.processes import children, is_gone


@pytest.mark.slow
def test_the_pipeline_of_a_detached_cluster_moves_with_the_coordinator(store_url, tmp_path):
    def status(has_progress):
        # A loop of `kittiwake status` would take a whole core from the pipeline, which runs at a lower priority.
        found = asyncio.run(read_status(load_config(machine.config)))
        return found if found.get("pipeline") and has_progress(found["pipeline"]) else None

    def loaded(rows):
        machine.run("pub", json.dumps({"no2": rows}))
        found = asyncio.run(eventually(lambda: status(lambda one: [t["rows"] for t in one["tables"]] == [rows])))
        return found["coordinator"]["pid"], [found["pipeline"]["pid"], *children(found["pipeline"]["pid"])]

    with ray_cluster(head_cpus=1, workers=0) as cluster:
        own = {"output": {"path": str(tmp_path / "log"), "segment_age_s": 0.5}, "web": {"enabled": False}}
        own["pipeline"] = {"to": str(tmp_path / "lake")}
        machine = Machine(tmp_path / "one", settings_for(cluster, store_url) | own)
        machine.run("up", "--detach")
        try:
            coordinator, first = loaded(1)
            os.kill(coordinator, signal.SIGKILL)
            asyncio.run(eventually(lambda: status(lambda one: one["pid"] not in (None, 0, first[0]))))
            _, second = loaded(2)
        finally:
            machine.run("stop")
        asyncio.run(eventually(lambda: all(map(is_gone, first + second))))
    assert sorted(one["no2"] for one in rows_of(tmp_path / "lake", "readings")) == [1, 2]
