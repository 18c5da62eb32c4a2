"""A detached cluster without Ray: its coordinator runs on this event loop, with a real lease and a real store."""

import asyncio
import contextlib
from types import SimpleNamespace
from unittest import mock

import msgspec
import pytest
from msgspec.structs import replace

from actors.broker.clients import admin_client
from actors.broker.clients.admin_client import open_admin, read_status
from actors.broker.process.release import RELEASE
from actors.broker.startup import run_record
from actors.broker.startup.run_files import RunFile, read_run_file, run_path
from actors.broker.startup.run_record import LAUNCH, NotRunning, launch_lock, read_record
from actors.broker.storage.database import StoreUnavailable
from actors.broker.storage.lease import Candidate, LeaseTable, run_id
from actors.broker.storage.shared_store import open_store
from actors.broker.storage.stored_users import change_users
from actors.launch import launch as launch_cluster
from actors.tools.commands.broker import Incidents
from actors.tools.commands.choosing import chosen_url
from actors.tools.lifecycle import cluster_services, detached
from actors.tools.lifecycle.cluster_services import ClusterServices
from bench.common.servers import PostgresServer
from cluster.config import ClientPort, Config, MqttSettings
from cluster.coordinator.lease import Lease
from cluster.errors import KittiwakeError
from cluster.users.document import User, UsersDocument, decode, encode
from tests.integration.commands.user_store_support import Machine
from tests.support.brokers.shells import LOOPBACK, PATIENT, SECRET, Sockets, sockets
from tests.support.conversation import conversation
from tests.support.outside import needs_programs
from tests.support.storage import text_with
from tests.support.users.cluster import UserCluster
from tests.support.waiting import until

DETACHED = "ray: {address: auto, lane_host: 127.0.0.1}\nweb: {enabled: false}\n"


@pytest.fixture
def machines(tmp_path, store_url, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for module in (cluster_services, detached, run_record):
        monkeypatch.setattr(module, "POLL_S", 0.01)
    monkeypatch.setattr(cluster_services, "ray_facts", SimpleNamespace(read=dict))
    monkeypatch.setattr(cluster_services, "kill_actors", lambda: None)
    monkeypatch.setattr(cluster_services, "kill_self", lambda: None)
    return [Machine(tmp_path / name, store_url, DETACHED) for name in ("one", "other")]


@pytest.fixture(scope="module")
def unsynced_url():
    needs_programs("initdb")
    with PostgresServer(fsync="off") as server:
        yield server.new_database()


@contextlib.asynccontextmanager
async def coordinator(config, folder):
    """Run a cluster whose coordinator takes and renews the lease. Leaving the block is like losing its machine."""
    folder.mkdir()
    local = Config(data_directory=str(folder), client_port=ClientPort(port=0), mqtt=MqttSettings(False), timing=PATIENT)
    cluster = Sockets(local, folder)
    await cluster.start()
    cluster.coordinator.process = {"pid": 1, "release": RELEASE}
    with open_store(config) as store:
        table = LeaseTable(store.postgres, Candidate("coordinator", "node", LOOPBACK, 1))
        table.create()
        lease = table.take(table.read(), run_id(SECRET), folder.name)._replace(port=cluster._address[1])
        table.renew(lease)

        async def renew():
            while True:
                await asyncio.sleep(0.02)
                table.renew(lease)

        async def end():
            cluster.ended.append("everything")
            await services.close()

        renewing = asyncio.create_task(renew())
        services = ClusterServices(config, SECRET, None, cluster._address, cluster.coordinator.environment, end)
        try:
            await until(lambda: read_record(store) and read_record(store).port == lease.port)
            yield cluster
        finally:
            renewing.cancel()
            await services.close()
            await cluster.close()


@pytest.mark.full
@conversation
async def test_commands_follow_the_coordinator_and_work_without_the_store(machines, tmp_path, monkeypatch):
    one, other = machines

    def unreachable(config):
        raise StoreUnavailable("no route")

    with pytest.raises(NotRunning, match="no cluster 'city' runs"):
        open_admin(other.config)
    async with coordinator(one.config, tmp_path / "first"):
        admin = open_admin(other.config)
        first = await admin.status()
    async with coordinator(one.config, tmp_path / "second") as cluster:
        assert (await admin.status())["members"] != first["members"]
        monkeypatch.setattr(admin_client, "locate", unreachable)
        assert (await read_status(other.config))["state"] == "serving"
        monkeypatch.setenv("KITTIWAKE_CONFIG", str(other.path))
        assert [await asyncio.to_thread(chosen_url)] == cluster.doors
    with pytest.raises(KittiwakeError, match=r"does not answer: .*the store cannot be asked: no route"):
        await read_status(other.config)
    assert read_run_file(other.config).secret not in repr(read_run_file(other.config))


@pytest.mark.full
@conversation
async def test_the_coordinator_applies_stored_users_without_any_command(machines, tmp_path):
    one, other = machines

    def users_of(cluster):
        document = cluster.coordinator._shared.stored.users.document
        return document and list(decode(document).users)

    with open_store(other.config) as store:
        async with coordinator(one.config, tmp_path / "first") as cluster:
            change_users(store, lambda stored: replace(stored, text=text_with("anna")))
            await until(lambda: users_of(cluster) == ["anna"])
        change_users(store, lambda stored: replace(stored, text=text_with("ben")))
        async with coordinator(one.config, tmp_path / "second") as cluster:
            await until(lambda: users_of(cluster) == ["ben"])


@conversation
async def test_an_older_revision_of_the_users_never_replaces_a_newer_one():
    admin = UserCluster().admin
    newer = await admin.users(encode(UsersDocument()), revision=2)
    older = await admin.users(encode(UsersDocument(users={"anna": User(role="")})), revision=1)
    assert older["version"] == newer["version"] == 1


@pytest.mark.full
@conversation
async def test_up_attaches_and_names_the_changed_keys_and_stop_ends_the_cluster(machines, tmp_path):
    one, other = machines
    changed = replace(one.config, timing=PATIENT)
    async with coordinator(one.config, tmp_path / "first") as cluster:
        said = []
        assert (await detached.start_or_attach(one.config, fresh=False, say=said.append)).endpoints == cluster.doors
        assert not any("NOT APPLIED" in line for line in said)
        await detached.start_or_attach(changed, fresh=False, say=said.append)
        assert any("in timing.role_lost_ms. To apply it, run `kittiwake stop`" in line for line in said)
        cluster.coordinator.process = {"pid": 1, "release": "0.0.1"}
        await detached.start_or_attach(one.config, fresh=False, say=said.append)
        assert any("NOT UPGRADED: the cluster runs 0.0.1" in line for line in said)
        with pytest.raises(KittiwakeError, match="must precede --fresh"):
            await detached.start_or_attach(one.config, fresh=True, say=said.append)
        await detached.stop_detached(other.config, said.append)
        assert cluster.ended == ["everything"]
    with pytest.raises(NotRunning):
        await read_status(one.config)
    assert not run_path(one.config).exists()


@conversation
async def test_stop_cleans_up_when_no_coordinator_is_left(machines, tmp_path, monkeypatch):
    one, other = machines
    killed = []

    async def kill_remains(config, say):
        killed.append(config.name)

    monkeypatch.setattr(detached, "DEAD_S", 0)
    monkeypatch.setattr(detached, "_kill_remains", kill_remains)
    async with coordinator(one.config, tmp_path / "first"):
        pass
    await detached.stop_detached(other.config, lambda _: None)
    with open_store(one.config) as store:
        assert (killed, read_record(store)) == (["city"], None)
        assert run_record.is_stop_requested(store, RunFile("city", 0, "", 0, SECRET.hex(), []))


@conversation
async def test_one_command_at_a_time_holds_the_launch_lock_and_an_abandoned_lock_is_taken(machines, monkeypatch):
    steps = []

    async def launch(machine):
        with open_store(machine.config) as store:
            async with launch_lock(store):
                steps.append("in")
                await asyncio.sleep(0.05)
                steps.append("out")

    await asyncio.gather(*map(launch, machines))
    with open_store(machines[0].config) as store:
        assert store.documents.get(LAUNCH) is None
        store.documents.put(LAUNCH, b"a command that died")
    monkeypatch.setattr(run_record, "ABANDONED_S", 0.02)
    await launch(machines[0])
    assert steps == ["in", "out"] * 3


@conversation
async def test_a_coordinator_that_is_handing_over_counts_as_running(monkeypatch):
    handed_over = Lease(term=1, run="city", released=True)
    reads = iter([handed_over, handed_over, Lease(term=2, run="city", released=False), Lease(term=2)])
    monkeypatch.setattr(run_record, "read_lease", lambda _: next(reads))
    monkeypatch.setattr(run_record, "POLL_S", 0)
    store = SimpleNamespace(postgres=None, longer_lease_s=0)
    assert await run_record.has_coordinator(store, 60)
    assert not await run_record.has_coordinator(store, 60)  # the cluster has stopped


@pytest.mark.full
@conversation
async def test_up_waits_for_the_sinks_and_names_those_that_have_not_started(machines, tmp_path, monkeypatch):
    monkeypatch.setattr("actors.services.sinks.supervisor.START_S", 0.05)
    monkeypatch.setattr(ClusterServices, "_run_sinks", lambda _: asyncio.sleep(0))
    config = machines[0].config
    async with coordinator(config, tmp_path / "first"):
        for state in ("starting", "retrying"):
            said, row = [], {"state": state, "has_queue": state == "retrying"}
            await open_admin(config).sinks({"revision": "reloaded", "sinks": {"chat": row}})
            await detached.start_or_attach(config, fresh=False, say=said.append)
            assert any("sinks have not started" in line for line in said) == (state == "starting")


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("setting", "gauge"), [("durable.total_bytes", "durable_bytes"), ("folding.bytes", "fold_bytes")]
)
def test_replace_refuses_to_lower_a_budget_below_what_is_held(machines, tmp_path, setting, gauge):
    config, (section, key) = machines[0].config, setting.split(".")
    lowered = replace(config, **{section: replace(getattr(config, section), **{key: 256 << 20})})

    async def run():
        async with coordinator(config, tmp_path / "cluster") as cluster:
            with open_store(config) as store:
                old = read_record(store)
            await detached.check_budgets(lowered, old)
            status = await open_admin(config).status()
            status["members"][0]["counters"] = {gauge: 2 << 30}
            with mock.patch("cluster.admin.Admin.status", return_value=status):
                await detached.check_budgets(config, old)  # a full budget does not prevent an upgrade
                with pytest.raises(KittiwakeError, match=f"NOT REPLACED.*{setting}"):
                    await detached.check_budgets(lowered, old)
            assert "everything" not in cluster.ended

    asyncio.run(run())


def record_successor(store, config):
    successor = RunFile("city", 0, "", 0, "ab" * 32, [], settings=msgspec.to_builtins(config))
    store.documents.put(run_record.RUN, msgspec.json.encode(successor))
    return successor


@conversation
async def test_up_attaches_to_a_replacement_whose_command_was_killed(machines, tmp_path, monkeypatch):
    config = machines[0].config
    async with coordinator(config, tmp_path / "first"):
        pass
    monkeypatch.setattr(detached, "has_coordinator", mock.AsyncMock(return_value=True))
    with open_store(config) as store, open_store(config) as other:
        run_record.request_stop(store, read_record(store))
        looking = asyncio.create_task(detached._running(store, 0))
        await asyncio.sleep(0)
        assert record_successor(other, config).secret == (await looking).secret


@conversation
async def test_a_replacement_that_dies_before_its_stop_request_changes_nothing(machines, tmp_path, monkeypatch):
    async def start_cluster(*arguments):
        arguments[-1].is_switching = True
        raise KittiwakeError("the coordinator has died")

    monkeypatch.setattr(detached, "start_cluster", start_cluster)
    monkeypatch.setattr(detached, "check_start", mock.AsyncMock())
    monkeypatch.setattr(detached, "kill_actors", lambda: None)
    monkeypatch.setattr(detached, "_connected", lambda _: contextlib.nullcontext(SimpleNamespace(nodes=list)))
    config, said = machines[0].config, []
    async with coordinator(config, tmp_path / "first"):
        with pytest.raises(KittiwakeError, match="has died"):
            await detached.start_or_attach(config, fresh=False, say=said.append, replace=True)
        assert any("NOT REPLACED" in line for line in said)
        assert run_record.locate(config).secret == SECRET.hex()


@pytest.mark.full(after=1)
@pytest.mark.parametrize(("next_path", "seals"), [("same", False), ("other", True), (None, True)])
def test_a_stop_seals_the_output_unless_a_replacement_continues_it(machines, tmp_path, monkeypatch, next_path, seals):
    def writing_to(name):
        return replace(machines[0].config, output=replace(machines[0].config.output, path=f"file://{tmp_path}/{name}"))

    monkeypatch.setattr("actors.broker.storage.output_writer.seal_output", seal := mock.Mock())
    monkeypatch.setattr(cluster_services, "kill_self", end := mock.Mock())
    monkeypatch.setattr(run_record, "DEAD_S", 0)

    async def run():
        async with coordinator(config := writing_to("same"), tmp_path / "first"):
            with open_store(config) as store:
                old = read_record(store)
                if next_path:
                    record_successor(store, writing_to(next_path))
                run_record.request_stop(store, old)
                await until(lambda: end.called)
                assert (seal.called, bool(read_record(store))) == (seals, bool(next_path))

    asyncio.run(run())


@pytest.mark.full
@conversation
async def test_a_cluster_does_not_start_on_a_store_without_fsync(machines, unsynced_url, monkeypatch):
    monkeypatch.setattr(detached, "check_start", mock.AsyncMock(side_effect=AssertionError("it starts")))
    monkeypatch.setattr("actors.launch.check_start", detached.check_start)
    config = replace(machines[0].config, store=replace(machines[0].config.store, url=unsynced_url))
    with pytest.raises(KittiwakeError, match=r"fsync off.*set fsync to on"):
        await detached.start_or_attach(config, fresh=False, say=print)
    with pytest.raises(KittiwakeError, match=r"fsync off.*set fsync to on"):
        async with launch_cluster(replace(config, ray=Config().ray)):
            pass


@pytest.mark.full
@conversation
async def test_the_status_reports_a_store_whose_fsync_has_been_turned_off(machines, unsynced_url):
    config = replace(machines[0].config, ray=Config().ray, store=replace(machines[0].config.store, url=unsynced_url))
    with open_store(config):
        pass  # creates the schema
    async with sockets() as cluster:
        environment = cluster.coordinator.environment
        services = ClusterServices(config, SECRET, None, cluster._address, environment, lambda: asyncio.sleep(0))
        try:
            await until(lambda: "store" in environment)
        finally:
            await services.close()
        status, incidents = cluster.coordinator.status(), Incidents()
        assert ["fsync off" in one["text"] for one in status["warnings"]] == [True]
        assert [["fsync off" in line for line in incidents.news(status)] for _ in range(2)] == [[True], []]
        environment["store"]["fsync"] = "on"
        assert cluster.coordinator.status()["warnings"] == []


@conversation
async def test_a_stop_ends_the_wait_for_a_cluster_that_does_not_serve(machines, monkeypatch):
    outcomes = iter([run_record.NotRunning("not yet"), None, run_record.NotRunning("stopped")])

    def locate(config):
        if (error := next(outcomes)) is not None:
            raise error

    async def status():
        return {"state": "recovering"}

    monkeypatch.setattr(detached, "locate", locate)
    monkeypatch.setattr(detached, "open_admin", lambda _: SimpleNamespace(status=status))
    with pytest.raises(run_record.NotRunning, match="stopped"):
        await detached._wait_until_serving(machines[0].config)
