"""`kittiwake backup` and `kittiwake restore`."""

import asyncio
import contextlib
import itertools
import json
import os
import shutil
import stat
import time
import zipfile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from actors.broker.edge.broker import single_process_broker
from actors.broker.edge.settings import load_edge_settings
from actors.broker.storage.store import CoordinatorStore
from actors.tools.backup.archive import CONFIG_FILE, ArchiveWriter
from actors.tools.backup.databases import copy_databases
from actors.tools.backup.making import make_backup
from actors.tools.backup.references import ReferencedFiles, with_data_directory
from actors.tools.backup.restoring import restore_backup
from autoscaler.policy_file import load_policy
from bench.common.servers import unused_port
from cluster.client import connect
from cluster.config import load_config
from cluster.errors import ConnectionLostError, RefusedError
from cluster.helpers.timestamps import iso_text
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, SubscribePacket, TopicRequest
from cluster.output.disk import LocalDisk
from cluster.output.identity import log_ids, shared_ends
from cluster.output.verify import verify
from tests.integration.actors.tools.backup.backup_support import login, numbers_until_end
from tests.support.brokers.edge import write_users
from tests.support.clients.cli import kittiwake
from tests.support.conversation import conversation
from tests.support.manual import ROOT
from tests.support.waiting import deadline, until

BUSY = """
data_directory: data
users: users.yaml
client_port: {port: 0}
metrics: {enabled: false}
layers: {connection_points: 2, exit_points: 2}
output: {path: readings, all: true, segment_age_s: 0.1, segment_bytes: 4096, grace_s: 0}
conditions:
  warm: t is number then when t > 8 per n
"""
WITH_FILES = """# Our fleet
data_directory: data
users: people/users.yaml
autoscaler: policy.yaml
client_port:
  tls: &tls {certificate: &pem a/server.pem, key: a/server.key}  # renewed in May
web: {tls: *tls, ca: *pem, limits: limits.yaml, outline: madrid, password_file: b/secret}
metrics: {token_file: TOP/a/secret}
mqtt:
  devices: devices.csv
  listeners:
    - {name: n, port: 1883, tls: {<<: *tls, client_ca: b/server.pem}}
sinks:
  chat: {filter: x > 1, webhook: {url_file: chat.url, headers: {x_file: plain}}}
upstream: {url: "kittiwakes://localhost", user: u, password_file: b/secret, ca: b/server.pem}
"""


@pytest.mark.full
@pytest.mark.parametrize(("backups", "scales"), [(1, False), pytest.param(6, True, marks=pytest.mark.slow)])
def test_a_backup_under_load_has_everything_that_was_acknowledged(tmp_path, backups, scales):
    (original := tmp_path / "original").mkdir()
    (original / "broker.yaml").write_text(BUSY)
    write_users(original, boss={"publish": "all", "receive": "all", "past": "all"})
    acknowledged, sent, bounds = -1, -1, []

    async def load(client):
        nonlocal acknowledged, sent
        for sent in itertools.count():
            await client.publish({"n": sent, "t": 9}, ack="stored", key="latest", valid_for=3600)
            acknowledged = sent

    async def serve():
        config = load_config(original / "broker.yaml")
        async with single_process_broker(config) as broker:
            for place, text in enumerate(("exists n and missing condition", "condition == 'warm'")):
                async with login(broker, f"office{place}", place, durable=True) as office:
                    await office.subscribe(text)
            async with login(broker, "truck") as truck:
                loading = asyncio.create_task(load(truck))
                for number in range(backups):
                    wanted = acknowledged + 40
                    while acknowledged < wanted and not loading.done():
                        await asyncio.sleep(0.005)
                    if scales:
                        size = 1 + number % 2
                        await broker.admin.scale(connection_points=size, exit_points=size, wait=False)
                    before = acknowledged
                    await asyncio.to_thread(make_backup, config, original / "broker.yaml", tmp_path / f"{number}.zip")
                    bounds.append((before, sent))
                assert not loading.done()
                loading.cancel()

    async def check(folder, before, after):
        async with single_process_broker(load_config(folder / "broker.yaml")) as broker:
            with pytest.raises(ConnectionLostError, match="has users"):
                await connect(broker.url)
            async with (
                login(broker, "new") as new,
                login(broker, "office0", durable=True) as readings,
                login(broker, "office1", durable=True) as alarms,
            ):
                (latest,) = await (await new.subscribe("exists n and missing condition", initial="valid")).caught_up()
                assert before <= latest.attributes["n"] <= after
                await new.publish({"n": -1, "t": 9}, ack="stored")
                past = await new.subscribe("exists n and missing condition", since="1h", partial=True)
                for stream in (readings.notifications(), alarms.notifications(), past):
                    found = await numbers_until_end(stream)
                    assert found[: before + 1] == list(range(before + 1))
                    assert len(set(found)) == len(found) <= after + 1
        assert not verify(LocalDisk(folder / "output")).problems

    async def story():
        async with deadline():
            await serve()
            shutil.rmtree(original)
            assert any(after > before + 1 for before, after in bounds), "nothing was published during a backup"
            for number, (before, after) in enumerate(bounds):
                assert not restore_backup(tmp_path / f"{number}.zip", tmp_path / str(number)).notes
                await check(tmp_path / str(number), before, after)

    asyncio.run(story())


@pytest.fixture
def backup(tmp_path):
    """Return the backup of a stopped cluster, whose configuration names many files."""
    top = tmp_path / "original"
    files = {name: name for name in "a/server.pem a/server.key a/secret b/server.pem b/secret limits.yaml".split()}  # noqa: SIM905
    files |= {name: name for name in ("devices.csv", "chat.url", "people/jwks.json", "i.json", "data/privacy.salt")}
    files |= {"people/users.yaml": "tokens: {keys: jwks.json}\n", "policy.yaml": "capacity: {interest: i.json}\n"}
    files |= {"broker.yaml": WITH_FILES.replace("TOP", str(top)), "data/dead-letters-0.jsonl": "{}\n{"}
    for name, text in files.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
    CoordinatorStore(top / "data" / "coordinator.db").close()
    words = "backup", str(tmp_path / "b.zip"), "--config", str(top / "broker.yaml"), "--directory", str(top / "data")
    result = kittiwake(*words)
    assert (result.exit_code, result.stderr) == (0, "")
    assert "--force" in kittiwake(*words).stderr
    return tmp_path / "b.zip"


def paths_in(config_file):
    settings = msgspec.to_builtins([load_config(config_file), load_edge_settings(str(config_file))])
    return [Path(text) for text in json.dumps(settings).split('"') if text.startswith("/") and len(text) > 1]


def test_the_restored_configuration_refers_only_to_restored_files(backup, tmp_path):
    folder = tmp_path / "new: #1"
    assert kittiwake("restore", str(backup), "--directory", str(folder)).exit_code == 0
    pairs = list(zip(paths_in(tmp_path / "original/broker.yaml"), paths_in(folder / "broker.yaml"), strict=True))
    assert len(pairs) > 15
    for old, new in pairs:
        assert new.is_relative_to(folder)
        assert old.is_dir() or old.suffix == ".yaml" or new.read_bytes() == old.read_bytes()
    assert load_config(folder / "broker.yaml").directory == folder
    assert all(one in (folder / "broker.yaml").read_text() for one in ("# Our fleet", "# renewed", "x_file: plain"))
    assert (folder / "users.yaml").read_text() == 'tokens: {keys: "files/jwks.json"}\n'
    assert {"jwks.json", "i.json"} < set(os.listdir(folder / "files"))
    assert (folder / "dead-letters-0.jsonl").read_text() == "{}\n"
    assert (folder / "privacy.salt").exists()
    assert not any(stat.S_IMODE(path.stat().st_mode) & 0o077 for path in (backup, folder, *folder.rglob("*")))


@pytest.mark.parametrize("places", [["etc"], ["etc", "work"]], ids="+".join)
def test_revocation_lists_and_kafka_files_are_found_and_restored(tmp_path, monkeypatch, places):
    for folder in ("etc/data", "work"):
        (tmp_path / folder).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    CoordinatorStore(tmp_path / "etc/data/coordinator.db").close()
    (tmp_path / "etc/a.pem").write_text("")
    names = ["0.crl", "1.crl", "token", "ca", "certificate", "key", "keystore", "crl"]
    for place, name in itertools.product(places, names):
        (tmp_path / place / name).write_text(f"{place} {name}")
    tls = [{"certificate": "a.pem", "key": "a.pem", "client_ca": "a.pem", "client_crl": name} for name in names[:2]]
    options = {"own": {f"ssl.{name}.location": name for name in names[3:]}, "system": {"ssl.ca.location": "probe"}}
    settings = {
        "data_directory": "data",
        "client_port": {"tls": tls[0]},
        "mqtt": {"listeners": [{"port": 8883, "tls": tls[1]}]},
        "metrics": {"token_file": "token"},
        "sinks": {
            name: {"filter": "*", "kafka": {"servers": "localhost", "topic": "t", "options": one}}
            for name, one in options.items()
        },
    }
    (tmp_path / "etc/broker.yaml").write_text(json.dumps(settings))

    def contents(folder):
        config: Any = load_config(tmp_path / folder / "broker.yaml")
        assert config.sinks["system"].kafka.options == options["system"]
        lists = [port.tls.client_crl for port in config.ports.values()]
        paths = [Path(one) for one in (*lists, config.metrics.token_file, *config.sinks["own"].kafka.options.values())]
        assert all(path.is_absolute() for path in paths)
        return [path.read_text() for path in paths]

    expected = [f"{places[0]} {name}" for name in names]
    assert contents("etc") == expected
    result = kittiwake("backup", "../b.zip", "--config", "../etc/broker.yaml")
    assert (result.exit_code, result.stderr) == (0, "")
    monkeypatch.chdir(tmp_path)
    for folder in ("etc", "work"):
        shutil.rmtree(folder)
    assert kittiwake("restore", "b.zip", "--directory", "new").exit_code == 0
    assert contents("new") == expected


@pytest.mark.parametrize("text", ["", "{}", "{name: a}", "---\n  name: a\n", "data_directory: old # ours\nname: a\n"])
def test_the_data_directory_is_set_in_any_layout(tmp_path, text):
    (tmp_path / "a.yaml").write_bytes(with_data_directory(text.encode()))
    assert load_config(tmp_path / "a.yaml").directory == tmp_path


def test_a_restore_overwrites_nothing(backup, tmp_path):
    data = tmp_path / "original" / "data"
    before = {path: path.read_bytes() for path in data.rglob("*.*")}
    result = kittiwake("restore", str(backup), "--directory", str(data))
    assert (result.exit_code, "never overwrites" in result.stderr) == (1, True)
    assert {path: path.read_bytes() for path in data.rglob("*.*")} == before


def repacked(backup, change):
    with zipfile.ZipFile(backup) as archive:
        members = {name: archive.read(name) for name in archive.namelist()}
    index = json.loads(members.pop("backup.json"))
    change(members, index)
    with zipfile.ZipFile(backup, "w") as archive:
        for name, content in (members | {"backup.json": json.dumps(index)}).items():
            archive.writestr(name, content)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (None, "damaged or incomplete"),
        (lambda members, _: members.pop("coordinator.db"), "coordinator.db"),
        (lambda members, _: members.update({"privacy.salt": b"other"}), "privacy.salt does not match"),
        (lambda _, index: index["files"].pop("broker.yaml"), "has no broker.yaml"),
        (lambda _, index: index["files"]["users.yaml"].update(bytes=-1), ">= 0"),
        (lambda _, index: index.update(format=99), "newer Kittiwake"),
        (lambda _, index: index["files"].update({"../x": index["files"]["users.yaml"]}), "not a path inside"),
    ],
)
def test_a_damaged_backup_restores_nothing(backup, tmp_path, change, error):
    assert "is intact" in kittiwake("restore", str(backup), "--check").stdout
    if change is None:
        backup.write_bytes(backup.read_bytes()[:-100])
    else:
        repacked(backup, change)
    for options in (["--check"], ["--directory", str(tmp_path / "new")]):
        result = kittiwake("restore", str(backup), *options)
        assert (result.exit_code, error in result.stderr) == (1, True)
    assert sorted(os.listdir(tmp_path)) == ["b.zip", "original"]


def test_a_restored_cluster_touches_no_database_bucket_or_machine_of_the_original(tmp_path):
    text = """
        store: {url: "postgresql://localhost/db"}
        ray: {address: auto, grow: true}
        autoscaler: policy.yaml
        output: {path: "s3://bucket/x", endpoint: "http://localhost", region: r, credentials_file: keys}
    """
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as archive:
        text = ReferencedFiles(ArchiveWriter(archive), []).config_text(text.rstrip().encode(), tmp_path / "a.yaml")
    (tmp_path / "a.yaml").write_bytes(text)
    config = load_config(tmp_path / "a.yaml")
    assert (config.store.url, config.ray.address, config.output.path) == (None, None, "output")


def test_a_cluster_without_a_valid_file_gets_its_running_settings(backup, tmp_path):
    file = tmp_path / "original" / "broker.yaml"
    config = msgspec.structs.replace(load_config(file), data_directory=str(file.with_name("data")))
    file.write_text("name: [")
    (note,) = make_backup(config, file, backup, replaces=True).notes
    assert "the running cluster's settings" in note
    restore_backup(backup, tmp_path / "new")
    assert load_config(tmp_path / "new/broker.yaml").client_port.tls.key == str(tmp_path / "new/files/server.key")


def test_force_replaces_nothing_but_an_archive(backup, tmp_path):
    file = tmp_path / "original" / "broker.yaml"
    result = kittiwake("backup", str(file), "--config", str(file), "--force")
    assert (result.exit_code, file.read_text().startswith("# Our fleet")) == (1, True)


def stopped_cluster(folder, name, id):
    folder.mkdir()
    CoordinatorStore(folder / "coordinator.db").close()
    if id is not None:
        (folder / "owner.json").write_bytes(msgspec.json.encode({"name": name, "id": id}))
    (folder / "broker.yaml").write_text(f"name: {name}\ndata_directory: .\n")
    return str(folder / "broker.yaml")


@pytest.mark.parametrize(
    ("former", "later", "is_same"),
    [
        (("north", "1"), ("south", "2"), False),
        (("north", "1"), ("north", "2"), False),
        (("north", None), ("south", "2"), False),
        (("north", "1"), ("renamed", "1"), True),
        (("north", None), ("north", "2"), True),
    ],
)
def test_force_replaces_only_a_backup_of_the_same_cluster(tmp_path, former, later, is_same):
    file = tmp_path / "night.zip"
    assert kittiwake("backup", str(file), "--config", stopped_cluster(tmp_path / "a", *former)).exit_code == 0
    before = file.read_bytes()
    result = kittiwake("backup", str(file), "--config", stopped_cluster(tmp_path / "b", *later), "--force")
    assert (result.exit_code == 0, file.read_bytes() != before) == (is_same, is_same)
    assert ("is a backup of another cluster, 'north'" in result.stderr) != is_same


def test_force_keeps_another_programs_archive_and_replaces_a_truncated_one(tmp_path):
    file = tmp_path / "night.zip"
    words = "backup", str(file), "--config", stopped_cluster(tmp_path / "a", "north", "1"), "--force"
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("thesis.txt", "years of work")
    assert "not a backup of Kittiwake" in kittiwake(*words).stderr
    file.write_bytes(file.read_bytes()[:40])
    assert kittiwake(*words).exit_code == 0


def test_an_edited_backup_cannot_name_another_output(tmp_path):
    (tmp_path / "a.yaml").write_bytes(with_data_directory(b"output: {path: /srv/other}"))
    assert load_config(tmp_path / "a.yaml").output.path == "output"


@conversation
async def test_a_subscriber_that_outlives_the_original_misses_nothing_from_the_restored_cluster(tmp_path, caplog):
    file = tmp_path / "a.yaml"
    file.write_text(f"data_directory: a\nclient_port: {{port: {unused_port()}}}\nmetrics: {{enabled: false}}")

    async def publish(url, *numbers):
        async with connect(url) as truck:
            await truck.publish_many([{"n": n} for n in numbers])

    async with contextlib.AsyncExitStack() as stack:
        async with single_process_broker(load_config(file)) as broker:
            office = await stack.enter_async_context(connect(broker.url, client_id="office", durable=True))
            stream = await office.subscribe("exists n")
            await publish(broker.url, 1)
            await asyncio.to_thread(make_backup, broker.config, file, tmp_path / "b.zip")
            await publish(broker.url, 2, 3, -1)
            assert await numbers_until_end(stream) == [1, 2, 3]
        restore_backup(tmp_path / "b.zip", tmp_path / "b")
        async with single_process_broker(load_config(tmp_path / "b/broker.yaml")) as broker:
            await publish(broker.url, 4, 5, 6, 7, -1)
            assert await numbers_until_end(stream) == [1, 4, 5, 6, 7]
            assert office.sessions_lost == 1
            await office.close()
    assert ("from a backup" in caplog.text, "are lost" in caplog.text) == (True, False)


@pytest.mark.full
@conversation
async def test_a_restored_condition_reuses_no_number_of_the_original(tmp_path, monkeypatch):
    file = tmp_path / "a.yaml"
    file.write_text(
        f"data_directory: a\nclient_port: {{port: {unused_port()}}}\nmetrics: {{enabled: false}}\n"
        "output: {path: out, all: true}\nconditions: {warm: exists n then when n != 0 per n}"
    )

    async def alarms(url, *numbers):
        async with connect(url) as truck:
            await truck.publish_many([{"n": n} for n in (*numbers, -numbers[0])])
        assert await numbers_until_end(live) == list(numbers)

    def copy_then_publish(*arguments):
        copies = copy_databases(*arguments)
        asyncio.run_coroutine_threadsafe(alarms(broker.url, 2, 3), loop).result()
        return copies

    loop = asyncio.get_running_loop()
    monkeypatch.setattr("actors.tools.backup.making.copy_databases", copy_then_publish)
    async with deadline(), contextlib.AsyncExitStack() as stack:
        async with single_process_broker(load_config(file)) as broker:
            while (await broker.admin.conditions())[0]["state"] == "starting":
                await asyncio.sleep(0.005)
            survivor = await stack.enter_async_context(connect(broker.url, backoff_s=(0.01, 0.01)))
            live = await survivor.subscribe("condition == 'warm'")
            await alarms(broker.url, 1)
            await asyncio.to_thread(make_backup, broker.config, file, tmp_path / "b.zip")
        restore_backup(tmp_path / "b.zip", tmp_path / "b")
        async with single_process_broker(load_config(tmp_path / "b/broker.yaml")) as broker:
            await survivor.subscribe("exists other")  # confirmed after the first subscription is open again
            await alarms(broker.url, 4, 5)
            stored = await survivor.subscribe("condition == 'warm'", since="1h", partial=True)
            assert [await numbers_until_end(stored) for _ in range(3)] == [[1], [2, 3], [4, 5]]
            await survivor.close()
    assert not verify(LocalDisk(tmp_path / "b/output")).problems


@pytest.mark.full
@conversation
async def test_an_mqtt_client_learns_how_to_read_the_past_after_a_restore(tmp_path, caplog):
    file = tmp_path / "a.yaml"
    file.write_text(
        "data_directory: a\nclient_port: {port: 0}\nmqtt: {port: 0}\nmetrics: {enabled: false}\n"
        "output: {path: out, all: true}"
    )
    async with single_process_broker(load_config(file)) as broker, connect(broker.url) as client:
        await client.publish({"topic": "air/1", "n": 1}, ack="stored")
        await asyncio.to_thread(make_backup, broker.config, file, tmp_path / "b.zip")
    restore_backup(tmp_path / "b.zip", tmp_path / "b")
    async with single_process_broker(load_config(tmp_path / "b/broker.yaml")) as broker:
        reader, writer = await asyncio.open_connection("127.0.0.1", broker.mqtt_port)
        with contextlib.closing(writer):
            writer.write(encode(ConnectPacket(version=5, client_id="historian"), 5))
            writer.write(encode(SubscribePacket(1, (TopicRequest("where/n > 0 since 24h/air/#"),)), 5))
            assert b"restore" in await reader.readuntil(b"'partial' accepts what is stored")
            writer.write(encode(SubscribePacket(2, (TopicRequest("where/n > 0 since 24h partial/air/#"),)), 5))
            await reader.readuntil(b"where/n > 0 since 24h partial/air/1")
            await until(lambda: "has skipped a gap" in caplog.text)
    assert "messages dropped" not in caplog.text


@pytest.mark.full
@conversation
async def test_the_time_between_a_backup_and_the_restart_is_a_gap(tmp_path):
    file = tmp_path / "a.yaml"
    file.write_text(
        f"data_directory: a\nclient_port: {{port: {unused_port()}}}\nmetrics: {{enabled: false}}\n"
        "output: {path: out, all: true}"
    )
    async with deadline(), contextlib.AsyncExitStack() as stack:
        async with single_process_broker(load_config(file)) as broker:
            client = await stack.enter_async_context(connect(broker.url, backoff_s=(0.01, 0.01)))
            await client.publish({"n": 1}, ack="stored")
            resuming = await client.subscribe("exists n", since="1h")
            assert len(await resuming.caught_up()) == 1
            await asyncio.to_thread(make_backup, broker.config, file, tmp_path / "b.zip")
            await client.publish({"n": 2}, ack="stored")
        restore_backup(tmp_path / "b.zip", tmp_path / "b")
        (original,), restored = log_ids(LocalDisk(tmp_path / "a/out")), LocalDisk(tmp_path / "b/output")
        assert original not in log_ids(restored) != []
        assert shared_ends(restored, original) == {0: 1}
        before_start = iso_text(time.time_ns() // 1000)
        async with single_process_broker(load_config(tmp_path / "b/broker.yaml")) as broker:
            with pytest.raises(RefusedError, match=r"complete only since .* restore"):
                await numbers_until_end(resuming)
            for since in ("1h", before_start):
                with pytest.raises(RefusedError, match=r"complete only since .* restore") as refusal:
                    await client.subscribe("exists n", since=since)
            await client.publish({"n": 3}, ack="stored")
            complete = await client.subscribe("exists n", since=str(refusal.value).split("since ")[1].split(": ")[0])
            partial = await client.subscribe("exists n", since="1h", partial=True)
            assert [one.attributes["n"] for one in await complete.caught_up()] == [3]
            assert [one.attributes["n"] for one in await partial.caught_up()] == [1, 3]
            await client.close()


@pytest.mark.parametrize(
    "settings",
    [
        "processes: {follows: cpu, busy_cores: 0.5}\nrebalancing: {follow_keys: false}\n",
        "processes: {busy_cores: 0.5, follows: load}\nrebalancing:\n  follow_keys: false\n",
        "processes:\n  follows: cpu  # as before\n  busy_cores: 0.5\n",
    ],
)
def test_a_restore_drops_the_settings_that_have_been_removed(tmp_path, settings):
    policy = (ROOT / "configs/workers.yaml").read_text().partition("\nforecast:")[
        0
    ] + "\nforecast:\n  raise_only: true\n"
    with zipfile.ZipFile(tmp_path / "old.zip", "w") as file:
        archive = ArchiveWriter(file)
        archive.add(CONFIG_FILE, [f"# Our fleet\nautoscaler: files/policy.yaml\n{settings}".encode()])
        archive.add("files/policy.yaml", [policy.encode()])
        archive.finish("old", iso_text(0), [])
    restore_backup(tmp_path / "old.zip", tmp_path / "restored")
    config = load_config(path := tmp_path / "restored" / CONFIG_FILE)
    assert (config.processes.busy_cores, load_policy(config.autoscaler).forecast.method) == (0.5, "none")
    assert path.read_text().startswith("# Our fleet")
