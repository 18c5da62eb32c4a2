"""`kittiwake pub --key` against a cluster over real sockets."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from actors.cli import main
from cluster import connect
from tests.support.brokers.shells import sockets
from tests.support.conversation import conversation
from tests.support.processes import COMMAND


@pytest.mark.full
@conversation
async def test_the_last_reading_of_each_key_is_retained():
    readings = [{"at": {"station": n % 2}, "n": n} for n in range(200)]
    readings += [{"n": -1}, {"at.station": "x" * 2000}, {"at.station": "\n"}]
    async with sockets() as cluster, connect(cluster.doors[0]) as client:
        await client.publish({"n": -2}, valid_for=3600, key="station-1")
        options = ["--url", cluster.doors[0], "--valid-for", "1h", "--key", "station-{at.station}"]
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(*COMMAND, "pub", *options, stdin=pipe, stderr=pipe)
        _, said = await process.communicate("\n".join(map(json.dumps, readings)).encode())
        assert process.returncode == 1
        assert said.decode().splitlines() == [
            "line 201: --key needs the attribute 'at.station', which the reading does not have",
            "line 202: --key gives a key of 2,008 bytes; allowed are 1 to 1,024",
            "line 203: --key gives 'station-\\n', which is not printable",
            "200 readings published, 3 refused, 0 bad lines",
        ]
        subscription = await client.subscribe("exists n", initial="valid")
        await client.publish({"n": 1000})
        assert [one.attributes["n"] for one in await subscription.take(3)] == [198, 199, 1000]


def test_a_key_needs_a_time_to_live():
    result = CliRunner().invoke(main, ["pub", "--key", "roof", "{}"])
    assert result.exit_code == 2
    assert "needs --valid-for" in result.stderr
