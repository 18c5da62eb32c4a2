"""The programs of earlier releases keep working, and their data open completely.

Each release has a folder of frozen scripts, which compare what this checkout does with what that release recorded.
"""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from bench.common.process import free_ports
from cluster.client import connect
from cluster.errors import KittiwakeError
from tests.support import manual, processes, terminal
from tests.support.outside import needs_programs
from tests.support.processes import Up, printed
from tests.support.releases import NEWEST, RELEASED, RELEASES, RUN_SCRIPT, check_out
from tests.support.selection import slow

pytestmark = pytest.mark.live

SCRIPT_S = 900


def verdict(script, *arguments):
    """Run a release's script, which must succeed, and return its last line."""
    interpreter = ["bash"] if script.suffix == ".sh" else [sys.executable, "-c", RUN_SCRIPT]
    return printed([*interpreter, str(script), *map(str, arguments)], timeout_s=SCRIPT_S).splitlines()[-1]


def stored_data():
    """Return (release, part) for all data of all releases. Only three killed clusters are not slow."""
    files = sorted(path for release in RELEASES for path in (RELEASED / release / "data").iterdir())
    parts = dict.fromkeys((path.parents[1].name, path.name.partition(".")[0]) for path in files)
    # The oldest release, and the two whose data have the most features.
    frequent = {("a79fd62", "killed"), ("7c282db-0.18.1", "killed"), ("3efb900-0.20.9", "killed")}
    return [one if one in frequent else slow(*one) for one in parts if one[1] != "expected"]


@pytest.mark.parametrize(("release", "part"), stored_data())
def test_the_data_of_a_release_open_and_its_work_continues(release, part):
    folder = RELEASED / release
    if part == "postgres":
        needs_programs("initdb")
    if (folder / "open_parts.py").exists():
        line = verdict(folder / "open_parts.py", part)
    else:
        line = verdict(folder / "open_data.py", folder / "data" / f"{part}.tar.gz")
    assert line.startswith("released: data opened")
    assert "SKIPPED" not in line


@pytest.mark.parametrize("release", RELEASES)
def test_every_name_flag_and_key_of_a_release_still_exists(release):
    assert verdict(RELEASED / release / "compare.py").startswith("released: 0 differences")


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_the_program_of_a_release_works(release, tmp_path):
    up = Up(tmp_path, output={"path": str(tmp_path / "output")}, client_port={"port": free_ports(1)})
    try:
        assert verdict(RELEASED / release / "program.py", up.start().endpoints[0]).startswith("released:")
    finally:
        up.kill_everything()


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_the_commands_of_a_release_work(release, tmp_path, tmp_path_factory, monkeypatch):
    if release == "fff9232":  # it reads the console's key from the stderr of `up`, which must now be a terminal
        command = tmp_path_factory.mktemp("bin") / "kittiwake"
        in_terminal = f'"{sys.executable}" -P "{terminal.__file__}"'
        real = f'"{processes.COMMAND[0]}" "$@"'
        command.write_text(f'#!/bin/sh\n[ "$1" = up ] && exec {in_terminal} {real}\nexec {real}\n')
        command.chmod(0o700)
        monkeypatch.setenv("PATH", str(command.parent), prepend=os.pathsep)
    assert verdict(RELEASED / release / "commands.sh", tmp_path, free_ports(2)).startswith("released:")


def install(commit, folder):
    """Give `folder` a `bin/kittiwake` that runs the code of an earlier commit, also in the cluster's processes."""
    (folder / "bin").mkdir(parents=True)
    check_out(commit, folder)
    (folder / "bin/kittiwake").write_text(f'#!/bin/sh\nPYTHONPATH="{folder}" exec "{processes.COMMAND[0]}" "$@"\n')
    (folder / "bin/kittiwake").chmod(0o700)
    return folder


async def publish_and_read(url, n):
    """Publish reading `n`. Return the retained value before it, and the queue, results and stored past up to it."""

    async def up_to_n(subscription):
        found = []
        while not found or found[-1].attributes["n"] != n:
            found.append(await anext(subscription))
        return found

    async with asyncio.timeout(processes.WAIT_LIMIT_S), connect(url) as client:
        if n == 1:
            await client.define("changes", "exists n then when n > 0 per n")
            await client.publish({"last": 0}, key="last", valid_for=3600)
            for name in ("first", "second"):
                async with connect(url, client_id=name, durable=True) as durable:
                    await durable.subscribe("exists n")
        retained = (await anext(await client.subscribe("exists last", initial="valid"))).attributes["last"]
        results = await client.subscribe('condition == "changes"')
        await client.publish({"last": n}, key="last", valid_for=3600)
        await client.publish({"n": n}, ack="stored")
        number, queue = (await up_to_n(results))[-1].number, []
        if n > 1:
            async with connect(url, client_id="first" if n < 4 else "second", durable=True) as durable:
                queue = await up_to_n(await durable.subscribe("exists n"))
        past = await up_to_n(await client.subscribe("exists n", since="1h", partial=True))
    return number, retained, *([one.attributes["n"] for one in found] for found in (queue, past))


@pytest.mark.slow
@pytest.mark.parametrize("place", ["directory", "postgres"])
def test_an_installation_is_upgraded_by_the_manual_and_taken_back(place, tmp_path, monkeypatch, request):
    old, new = install("ee18fc1b", tmp_path / "old"), Path(sys.executable).parents[1]
    store = {"url": request.getfixturevalue("store_url")} if place == "postgres" else {}
    output = {"path": str(tmp_path / "output"), "all": True}
    up = Up(tmp_path, store=store, output=output, client_port={"port": free_ports(1)})
    up.config_path = up.config_path.rename(tmp_path / "broker.yaml")
    monkeypatch.chdir(tmp_path)
    numbers = []

    def follow(section):
        (steps,) = manual.blocks(manual.marked("how-to/upgrade.md", section), "sh")
        return printed(["bash", "-ec", f"exec 2>&1\n{steps}"], environment=os.environ | {"OLD": old, "NEW": new})

    def serve(release, n):
        monkeypatch.setattr(processes, "COMMAND", [str(release / "bin/kittiwake")])
        number, *found = asyncio.run(publish_and_read(up.start().endpoints[0], n))
        numbers.append(number)
        assert up.status()[1]["health"] == []
        return found

    try:
        serve(old, 1)
        assert "which Kittiwake 0.12 or 0.13 cannot open; it first keeps a copy" in follow("prepare")
        up.stop(signal.SIGTERM)
        assert serve(new, 2) == [1, [1, 2], [1, 2]]
        early = subprocess.run(
            [*processes.COMMAND, "store", "rollback", "--config", "broker.yaml", "--yes"], capture_output=True
        )
        assert b"a cluster is running" in early.stderr
        up.stop(signal.SIGTERM)
        assert "start it with Kittiwake 0.12 or 0.13" in follow("back")
        assert serve(old, 3) == [1, [1, 3], [1, 2, 3]]
        up.stop(signal.SIGTERM)
        assert serve(new, 4) == [3, [1, 3, 4], [1, 2, 3, 4]]
        assert numbers == sorted(set(numbers))
    finally:
        up.kill_everything()


@pytest.mark.slow
@pytest.mark.parametrize(("running", "asking"), [("8fa761ec", ""), (NEWEST, ""), ("", NEWEST)])
def test_commands_compare_and_reload_the_cluster_of_another_release(running, asking, tmp_path, monkeypatch):
    """The empty name stands for this checkout."""
    cluster, command = (
        str(install(one.partition("-")[0], tmp_path / "old") / "bin/kittiwake") if one else processes.COMMAND[0]
        for one in (running, asking)
    )
    (tmp_path / "devices.csv").write_text("id,lat,lon\n1,2,3\n")
    up = Up(
        tmp_path,
        client_port={"port": free_ports(1)},
        mqtt={"port": 0, "devices": {"file": str(tmp_path / "devices.csv")}, "payloads": [{"topic": "a/{id}"}]},
        sinks={"hook": {"filter": "exists never", "webhook": {"url": f"http://127.0.0.1:{free_ports(1)}"}}},
        autoscaler=str(manual.ROOT / "configs/workers.yaml"),
    )
    monkeypatch.setattr(processes, "COMMAND", [cluster])

    def reloaded():
        return printed(["bash", "-c", '"$0" reload --config "$1" 2>&1', command, str(up.config_path)])

    try:
        up.start()
        assert reloaded().rstrip().endswith("no changes")
        text = up.config_path.read_text()
        up.config_path.write_text(text.replace("a/{id}", "b/{id}").replace("exists never", "exists seldom"))
        assert reloaded().rstrip().endswith("applied mqtt.payloads, sinks.hook")
        assert reloaded().rstrip().endswith("no changes")
    finally:
        up.kill_everything()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["gateway", "link"])
def test_a_gateway_or_link_forwards_again_after_its_rollback(kind, tmp_path):
    """The restored outbox is behind its destination, which must not take new readings for duplicates."""
    old, new = str(install("ee18fc1b", tmp_path / "old") / "bin/kittiwake"), processes.COMMAND[0]
    first_port, data = free_ports(2), str(tmp_path / ("site" if kind == "gateway" else "link"))
    city, site = (f"kittiwake://127.0.0.1:{first_port + n}" for n in (0, 1))

    def edge(name, port):
        config = {"name": name, "data_directory": str(tmp_path / name), "client_port": {"port": port}}
        (tmp_path / f"{name}.yaml").write_text(json.dumps(config))
        return ["edge", f"{name}.yaml"]

    @contextlib.contextmanager
    def running(*command):
        with subprocess.Popen(command, cwd=tmp_path) as process:
            try:
                yield
            finally:
                process.terminate()

    async def connected(url):
        while True:
            with contextlib.suppress(KittiwakeError, OSError):
                return await connect(url)
            await asyncio.sleep(0.1)

    async def forward(stack):
        stack.enter_context(running(new, *edge("city", first_port)))
        forwarder = [*edge("site", first_port + 1), "--upstream", city]
        if kind == "link":
            stack.enter_context(running(new, *edge("site", first_port + 1)))
            await (await connected(site)).close()
            forwarder = ["link", "--from", site, "--to", city, "--directory", data]
        async with await connected(city) as subscriber:
            readings = await subscriber.subscribe("exists n")
            first = asyncio.ensure_future(anext(readings))
            for n, release in enumerate((old, new, old, new)):
                if n == 2:
                    printed([new, "store", "rollback", "--directory", data, "--yes"])
                with running(release, *forwarder):
                    async with await connected(site) as station:
                        while not first.done():  # the forwarder has no subscription before its first run
                            await station.publish({"n": -1})
                            await asyncio.wait([first], timeout=0.2)
                        await station.publish({"n": n})
                    while (await anext(readings)).attributes["n"] != n:
                        pass  # a rollback may repeat readings

    with contextlib.ExitStack() as stack:
        asyncio.run(asyncio.wait_for(forward(stack), 2 * processes.WAIT_LIMIT_S))
