"""The baseline's SDK, on its own Python, goes through a move for balance and a scale-in, and misses nothing."""

import asyncio
import json

import pytest

from cluster.client import connect
from cluster.messages import CONNECTION_POINT, Peer
from tests.integration.actors.broker.listener.one_address import shared_cluster
from tests.support.conversation import conversation
from tests.support.releases import BASELINE, install_release
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, sys
import kittiwake

async def read(stream, name):
    found = []
    async for one in stream:
        found.append(one.attributes[name])
        if one.attributes["n"] < 0:
            return found

async def main(url):
    async with kittiwake.connect(url, client_id="old") as client:
        readings = await client.subscribe("exists n")
        counts = await client.subscribe("exists n then show count() as seen, min(n) as n within 1h")
        print(sys.modules[type(client).__module__].__file__, flush=True)
        print(json.dumps(await asyncio.gather(read(readings, "n"), read(counts, "seen"))))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture
def baseline(tmp_path):
    return install_release(BASELINE, tmp_path)


@conversation
async def test_the_sdk_of_the_baseline_moves_twice_without_loss(baseline):
    async with shared_cluster(1) as cluster, connect(cluster.doors[0], client_id="station") as station:
        program = await asyncio.create_subprocess_exec(
            baseline / "bin/python", "-I", "-c", PROGRAM, cluster.doors[0], stdout=asyncio.subprocess.PIPE
        )
        sent = []

        async def publish_during(work):
            task = asyncio.ensure_future(work)
            while not task.done():
                sent.append(len(sent))
                await station.publish({"n": sent[-1]}, ack="none")
                await asyncio.sleep(0.001)
            await task

        def is_only_at(slot):
            slots = [peer.slot for peer in cluster.roles if peer.layer == CONNECTION_POINT]
            return [one for one in slots if "old" in cluster.point(one).parts.table.by_client_id] == [slot]

        try:
            assert (await program.stdout.readline()).decode().startswith(str(baseline))
            await publish_during(cluster.admin.scale(connection_points=2))
            donor = cluster.point(0).parts
            address = cluster.coordinator._shared.records[Peer(CONNECTION_POINT, 1)].join.client_address
            donor.client_moves.move([donor.table.by_client_id["old"]], 1, address)
            await publish_during(until(lambda: is_only_at(1)))
            await publish_during(cluster.admin.scale(connection_points=1))
            assert is_only_at(0)
            await station.publish({"n": -1})
            readings, counts = json.loads(await program.stdout.read())
        finally:
            if program.returncode is None:
                program.kill()
            await program.wait()
    assert readings == [*sent, -1]
    assert counts == list(range(1, len(sent) + 2))
