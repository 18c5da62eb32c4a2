"""The backup of a cluster whose state is in PostgreSQL."""

import asyncio
import json
import random
import uuid

import pytest

from actors.broker.edge.broker import single_process_broker
from actors.broker.storage import users_file
from actors.broker.storage.session_stores import read_dead_letters
from actors.broker.storage.stored_users import users_in_force, users_reader
from actors.tools.backup import store
from actors.tools.backup.archive import BackupError
from actors.tools.backup.making import make_backup
from actors.tools.backup.restoring import restore_backup
from cluster.client import connect
from cluster.config import load_config
from cluster.connection_point.journal import DeadLetter, SaveSession
from cluster.errors import RefusedError
from cluster.users.document import read_users
from cluster.users.secrets import stored_secret
from tests.integration.actors.tools.backup.backup_support import login, numbers_until_end
from tests.support.clients.cli import kittiwake
from tests.support.selection import slow
from tests.support.session_stores import opened, random_writes, saved
from tests.support.users.tokens import keys, public

LOCAL = """
data_directory: data
client_port: {port: 0}
metrics: {enabled: false}
output: {path: output, all: true, segment_age_s: 3600}
"""


@pytest.fixture
def file(tmp_path, store_url):
    (tmp_path / "store.yaml").write_text(f"{LOCAL}store: {{url: '{store_url}'}}\n")
    return tmp_path / "store.yaml"


def restored(file):
    assert not make_backup(load_config(file), file, file.with_name("b.zip")).notes
    restore_backup(file.with_name("b.zip"), file.with_name("new"))
    return load_config(file.with_name("new") / "broker.yaml")


@pytest.mark.full
def test_all_slots_are_exported_as_of_one_instant_and_no_writer_is_fenced(file, monkeypatch):
    config = load_config(file)
    with pytest.raises(BackupError, match="holds no data"):
        restored(file)
    assert kittiwake("user", "add", "ana", "--role", "operator", "--config", str(file)).exit_code == 0
    for slot in (0, 2):
        with opened(config, slot) as sessions:
            sessions.write([*random_writes(random.Random(slot)), DeadLetter(b'{"slot":%d}' % slot)])
    before = [read_dead_letters(config), saved(config, 0), saved(config, 2)]
    export = store._export_sessions
    with opened(config, 2, 2000) as owner, opened(config, 4) as other:
        other.write([SaveSession(1, b"only in the log")])
        monkeypatch.setattr(
            store, "_export_sessions", lambda *given: (owner.write([SaveSession(999, b"later")]), export(*given))
        )
        new = restored(file)
        owner.write([SaveSession(998, b"still the owner")])
    assert new.store.url is None
    assert [read_dead_letters(new), saved(new, 0), saved(new, 2)] == before
    assert [one.state for one in saved(new, 4).sessions] == [b"only in the log"]


@pytest.mark.full
def test_a_missing_user_keeps_its_day_in_a_restored_cluster(file):
    def user(*words):
        return kittiwake("user", *words, "--config", str(file)).stdout

    for name in ("boss", "bolt"):
        user("add", name, "--role", "operator")
    file.with_name("edited.yaml").write_text(user("export").replace("bolt:", "blot:"))
    user("apply", str(file.with_name("edited.yaml")))
    before, after = (users_in_force(one, users_reader(one)).users for one in (load_config(file), restored(file)))
    assert "bolt" in before
    assert after == before


@pytest.mark.full
@pytest.mark.parametrize("has_bucket", [False, slow(True)])
def test_a_backup_moves_to_a_store_and_back(file, tmp_path, has_bucket, request):
    def placed(text):
        if not has_bucket:
            return text
        s3 = request.getfixturevalue("s3")
        return text.replace("path: output", f"path: 's3://{s3.bucket}/{uuid.uuid4().hex}', endpoint: '{s3.endpoint}'")

    first = tmp_path / "first" / "broker.yaml"
    (first.parent / "data").mkdir(parents=True)
    first.write_text(placed(LOCAL))
    file.write_text(placed(file.read_text()))
    (first.parent / "data" / "issuer.json").write_text(keys(public("ES", "ES256")))
    users = {
        "roles": {"boss": {"publish": "all", "receive": "all", "past": "all"}},
        "users": {"boss": {"role": "boss", "secrets": [str(stored_secret("boss"))]}},
        "tokens": {"issuer": "https://login.example", "audience": "kittiwake", "keys": "issuer.json"},
    }
    users_file.write_users(first.parent / "data" / "users.yaml", json.dumps(users))
    config = load_config(first)

    async def fill():
        """Leave ten rows in a segment, and ten in a write-ahead file."""
        for numbers in (range(10), range(10, 20)):
            async with single_process_broker(config) as broker:
                async with login(broker, "office", durable=True) as office:
                    if not office.resumed:
                        await office.subscribe("exists n")
                async with login(broker, "truck") as truck:
                    await truck.publish_many([{"n": n} for n in numbers], ack="stored")
                await asyncio.to_thread(make_backup, config, first, tmp_path / "first.zip", replaces=True)

    async def check(new):
        async with single_process_broker(new) as broker, login(broker, "office", durable=True) as office:
            async with connect(broker.url, user="boss", password="boss") as other:
                await other.publish({"n": -1}, ack="stored")
                with pytest.raises(RefusedError, match="restore"):
                    await other.subscribe("exists n", since="1h")
                past = await other.subscribe("exists n", since="1h", partial=True)
                assert await numbers_until_end(past) == list(range(20))
            assert await numbers_until_end(office.notifications()) == list(range(20))

    asyncio.run(asyncio.wait_for(fill(), 60))
    restore_backup(tmp_path / "first.zip", tmp_path / "data")
    assert "and 10 in the store" in kittiwake("store", "import", "--config", str(file)).output
    new = restored(file)
    assert read_users(new.users_file).tokens == read_users(config.users_file).tokens
    asyncio.run(asyncio.wait_for(check(new), 60))
