"""A cluster with a store outlives `kittiwake up`, and is operated from machines that share only its configuration."""

import asyncio
import contextlib
import os
import signal
import urllib.request

import psycopg
import pytest

from actors.broker.process.release import RELEASE
from bench.common.servers import unused_port
from bench.fleet.mixed import MixedFleet
from bench.machines.site import RayCluster
from bench.machines.upgrade import KILLS, kill_during_switch
from cluster.config import load_config
from tests.live.nodes_support import pytestmark  # noqa: F401
from tests.live.ray_nodes import ray_cluster, raylet_of
from tests.live.support import Machine, finished, settings_for
from tests.support.processes import lives, parent
from tests.support.sinks import Receiver
from tests.support.waiting import WAIT_LIMIT_S, wait_for


def pids(status):
    return [status["coordinator"]["pid"], *(row["pid"] for row in status["members"])]


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def test_a_cluster_outlives_up_and_is_reloaded_and_stopped_from_another_machine(store_url, tmp_path, stack):
    settings = settings_for(stack.enter_context(ray_cluster(head_cpus=1, workers=0)), store_url)
    settings["web"] = {"enabled": False}
    changed = settings | {"conditions": {"warm": "exists t then when t > 8 per all"}}
    one, other = Machine(tmp_path / "one", settings), Machine(tmp_path / "other", changed)
    one.run("up", "--detach")
    assert "applied conditions.warm" in other.run("reload")[0]
    running = pids(other.status())
    assert "remaining processes" not in other.run("stop")[1]
    wait_for(lambda: not any(map(lives, running)), "processes were left behind")


@pytest.mark.slow
def test_replace_starts_refuses_without_harm_switches_and_is_safe_to_repeat(store_url, tmp_path, stack):
    rays = [stack.enter_context(ray_cluster(head_cpus=1, workers=0)) for _ in range(2)]
    first, second = (settings_for(one, store_url) | {"web": {"enabled": False}} for one in rays)
    old, new = Machine(tmp_path / "old", first), Machine(tmp_path / "new", second)
    words = "up", "--replace", "--detach"
    old.run(*words)
    running = pids(old.status())
    for name, change, reason in (
        ("small", {"ray": second["ray"] | {"cpus_per_role": 0.5, "start_timeout_s": 1}}, "2 of 5 processes"),
        ("bare", {"client_port": {"port": 0, "tls": {"certificate": "absent.pem", "key": "absent.key"}}}, "absent."),
    ):
        refused = Machine(tmp_path / name, second | change).start(*words)
        report = refused.communicate()[1]
        assert (refused.returncode, reason in report, "NOT REPLACED" in report) == (1, True, True), report
    assert pids(old.status()) == running

    assert "replaced the running cluster" in new.run(*words)[1]
    wait_for(lambda: not any(map(lives, running)), "processes were left behind")
    running = pids(new.status())
    assert "nothing is replaced" in new.run(*words)[1]
    assert pids(old.status()) == running
    assert f"release {RELEASE}" in new.start("status").communicate()[0]


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["command", "old", "new"])
def test_a_kill_at_each_step_of_a_replacement_loses_nothing(victim, store_url, tmp_path, stack):
    port, sides, words = unused_port(), [], ("up", "--replace", "--detach")
    for name in ("one", "other"):
        cluster = stack.enter_context(ray_cluster(head_cpus=1, workers=0))
        settings = settings_for(cluster, store_url) | {"web": {"enabled": False}, "mqtt": {"port": port}}
        raylets = [one.process for one in cluster.head_node.all_processes["raylet"]]
        sides.append((Machine(tmp_path / name, settings), RayCluster(processes=raylets)))
    sides[0][0].run(*words)

    def switch(step):
        (_, old), (machine, new) = sides
        command = machine.start(*words)
        kill_during_switch(step, load_config(machine.config), command, old, new)
        print(step, *command.communicate())
        if victim == "command" and step != "command:warming":
            wait_for(lambda: not old.actors() and machine.status().get("state") == "serving", "the switch is stuck")
        if command.returncode:
            machine.run(*words)
        assert set(pids(machine.status())) <= set(new.actors())
        sides.reverse()

    async def scenario():
        async with MixedFleet(port, rate=20, timeout_s=WAIT_LIMIT_S, backoff_max_s=1) as fleet:
            for step in (one for one in KILLS if one.startswith(victim)):
                traffic = asyncio.create_task(fleet.run())
                await asyncio.to_thread(switch, step)
                traffic.cancel()
                print(step, verdict := await fleet.settle())
                assert not verdict.faults

    asyncio.run(scenario())


@pytest.mark.slow
def test_the_lifecycle_of_a_detached_cluster(store_url, tmp_path, stack):
    cluster = stack.enter_context(ray_cluster(head_cpus=1, workers=2))
    settings = settings_for(cluster, store_url)
    one, other = Machine(tmp_path / "one", settings), Machine(tmp_path / "other", settings)
    third = Machine(tmp_path / "third", settings)

    reports = [finished(up)[1] for up in [one.start("up", "--detach"), other.start("up", "--detach")]]
    (attached,) = [report for report in reports if "attached to" in report]
    assert "differs from the running cluster's in data_directory." in attached
    assert "RAY_REDIS_ADDRESS" in attached

    secret, report = third.run("user", "add", "anna", "--role", "operator")
    assert "in force at 1 of 1" in report
    login = {"KITTIWAKE_USER": "anna", "KITTIWAKE_PASSWORD": secret.strip()}
    third.run("scale", "matchers=2")  # starts a process after the job that started the cluster has ended
    first = third.status()

    os.kill(first["coordinator"]["pid"], signal.SIGKILL)

    def has_page_again():
        status = third.status()
        is_other = status.get("state") == "serving" and status["coordinator"]["pid"] != pids(first)[0]
        return is_other and "url" in status["environment"].get("web", {})

    wait_for(has_page_again, "no other coordinator serves the page")
    with urllib.request.urlopen(third.status()["environment"]["web"]["url"]) as page:
        assert page.status == 200
    other.run("pub", '{"no2": 1}', **login)

    running = pids(one.status())
    watching = one.start("up")
    watching.stdout.readline()
    assert "remaining processes" not in third.run("stop")[1]
    finished(watching)
    wait_for(lambda: not any(map(lives, running)), "processes were left behind")
    assert "no cluster 'city' runs" in other.start("status").communicate()[1]

    other.run("up", "--detach")
    assert sum(row["layer"] == "matcher" for row in one.status()["members"]) == 2

    # All machines are lost, and a new Ray cluster replaces them.
    running = pids(one.status())
    stack.close()
    wait_for(lambda: not any(map(lives, running)), "the processes outlived their nodes")
    cluster = stack.enter_context(ray_cluster(head_cpus=0, workers=2))
    settings["ray"]["address"] = cluster.address
    fourth = Machine(tmp_path / "fourth", settings)
    assert "restarting the cluster" in fourth.run("up", "--detach")[1]
    one.run("pub", '{"no2": 2}', **login)

    status = one.status()
    running = pids(status)
    victim = next(node for node in cluster.worker_nodes if raylet_of(node) == parent(status["coordinator"]["pid"]))
    cluster.remove_node(victim, allow_graceful=False)
    assert "remaining processes" not in fourth.run("stop")[1]
    wait_for(lambda: not any(map(lives, running)), "processes were left behind")


@pytest.mark.slow
def test_the_second_standby_takes_over_when_the_coordinator_and_the_first_are_lost(store_url, tmp_path, stack):
    cluster = stack.enter_context(ray_cluster(head_cpus=0, workers=3))
    nodes = cluster.worker_nodes
    settings = settings_for(cluster, store_url)
    settings["ray"]["cpus_per_role"] = 0.1
    machine = Machine(tmp_path / "machine", settings)
    machine.run("up", "--detach")
    wait_for(lambda: len(machine.status()["coordinator"].get("standby_hosts", [])) == 2, "a standby is missing")

    first = machine.status()["coordinator"]
    (survivor,) = [
        node for node in nodes if raylet_of(node) not in (parent(first["pid"]), parent(first["standby_pid"]))
    ]
    for pid in (first["standby_pid"], first["pid"]):
        os.kill(pid, signal.SIGSTOP)  # Ray does not restart a suspended process

    def has_taken_over():
        status = machine.status()
        return status.get("state") == "serving" and parent(status["coordinator"]["pid"]) == raylet_of(survivor)

    try:
        wait_for(has_taken_over, "the second standby has not taken over")
        wait_for(lambda: not lives(first["pid"]) and not lives(first["standby_pid"]), "the hung processes remain")
        machine.run("stop")
    finally:
        for pid in filter(lives, (first["standby_pid"], first["pid"])):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.slow
def test_reloaded_settings_move_with_the_coordinator(raylets, store_url, tmp_path):
    settings = settings_for(raylets, store_url)
    changed = settings | {"conditions": {"warm": "exists t then when t > 8 per all"}}
    changed["web"] = {"port": 0, "title": "Fleet"}
    one, other = Machine(tmp_path / "one", settings), Machine(tmp_path / "other", changed)
    one.run("up", "--detach")
    assert "applied web.title, conditions.warm" in other.run("reload")[0]

    def shows_the_title(former_pid=None):
        status = one.status()
        url = status.get("environment", {}).get("web", {}).get("url")
        if url is None or status["coordinator"]["pid"] == former_pid:
            return False
        with contextlib.suppress(OSError), urllib.request.urlopen(url + "about") as response:
            return b"Fleet" in response.read()

    wait_for(shows_the_title, "the page has the old title")
    first = one.status()["coordinator"]["pid"]
    os.kill(first, signal.SIGKILL)
    wait_for(lambda: shows_the_title(first), "the next coordinator serves the old title")
    assert "warm" in one.run("condition", "list")[0]
    assert "web.title" in one.status()["file_differences"][0]
    assert "web.title" not in other.run("up", "--detach")[1]
    one.run("stop")


@pytest.mark.slow
def test_a_reloaded_sink_moves_with_the_coordinator(raylets, store_url, tmp_path):
    settings = settings_for(raylets, store_url) | {"web": {"enabled": False}}
    sink = {"filter": "exists n", "postgres": {"url": store_url, "table": "public.r", "columns": {"n": "int"}}}
    one, other = Machine(tmp_path / "one", settings), Machine(tmp_path / "other", settings | {"sinks": {"a": sink}})
    one.run("up", "--detach")
    assert "running" in other.run("sink", "reload")[0]
    login = {
        "KITTIWAKE_USER": "anna",
        "KITTIWAKE_PASSWORD": one.run("user", "add", "anna", "--role", "operator", "--yes")[0].strip(),
    }
    one.run("pub", '{"n": 1}', **login)
    first = one.status()["coordinator"]["pid"]
    os.kill(first, signal.SIGKILL)

    def runs_again():
        status = one.status()
        return status.get("sinks", {}).get("a", {}).get("state") == "running" and status["coordinator"]["pid"] != first

    wait_for(runs_again, "no other coordinator runs the sink")
    one.run("pub", '{"n": "bad"}', **login)
    one.run("pub", '{"n": 2}', **login)
    wait_for(lambda: '"bad"' in one.run("dead-letters", "list", "a")[0], "there is no dead letter")
    assert "resent 1" in one.run("dead-letters", "resend", "a")[0]
    with psycopg.connect(store_url, autocommit=True) as database:
        wait_for(lambda: database.execute("SELECT n FROM public.r").fetchall() == [(1,), (2,)], "rows are missing")
    one.run("stop")


@pytest.mark.slow
def test_a_mute_and_its_held_alarms_move_with_the_coordinator(raylets, store_url, tmp_path):
    def operate(receiver):
        settings = settings_for(raylets, store_url) | {"web": {"enabled": False}}
        settings["conditions"] = {"warm": "exists temp then when temp > 8 per truck"}
        settings["sinks"] = {"a": {"filter": "exists condition", "webhook": {"url": receiver.url}}}
        one = Machine(tmp_path / "one", settings)
        one.run("up", "--detach")
        secret = one.run("user", "add", "anna", "--role", "operator", "--yes")[0].strip()
        login = {"KITTIWAKE_USER": "anna", "KITTIWAKE_PASSWORD": secret}

        def holds(count):
            wait_for(lambda: one.status().get("sinks", {}).get("a", {}).get("held") == count, f"not {count} held")

        muted = one.run("alarm", "mute", "--condition", "warm", "--for", "1h")[0].split()[-1]
        one.run("pub", '{"truck": 1, "temp": 9}', **login)
        holds(1)
        os.kill(first := one.status()["coordinator"]["pid"], signal.SIGKILL)
        wait_for(lambda: one.status().get("coordinator", {}).get("pid", first) != first, "no other coordinator")
        one.run("pub", '{"truck": 2, "temp": 9}', **login)
        holds(2)
        assert not receiver.requests
        one.run("alarm", "unmute", muted)
        holds(0)
        assert [request.attributes["key"] for request in receiver.accepted] == [1, 2]
        one.run("stop")

    async def scenario():
        async with Receiver() as receiver:
            await asyncio.to_thread(operate, receiver)

    asyncio.run(scenario())
