"""Commands leave the format of an older store unchanged, so that its release can keep running."""

import json
from contextlib import closing
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner
from msgspec.msgpack import decode, encode

from actors.broker.storage.database import Fenced, StoreError
from actors.broker.storage.lease import Candidate, LeaseTable
from actors.broker.storage.postgres import FORMAT, Documents, Ownership, put_document
from actors.broker.storage.postgres_coordinator import STATE_DOCUMENT, PostgresCoordinatorStore
from actors.cli import main
from actors.tools.commands import user_change
from cluster.config import Config, StoreSettings
from cluster.connection_point.durable.state import decode_state
from cluster.connection_point.journal import SaveRule
from cluster.coordinator.stored_state import StoredState, encode_state
from cluster.messages import Definition
from cluster.rules.records import HEAD
from cluster.wire.results import PUBLISHER_PREFIX
from tests.support.session_stores import kill, opened, saved
from tests.support.storage import connect
from tests.support.stored_queues import copies, queues, session


@pytest.fixture
def older(store_url):
    with connect(store_url) as postgres:
        postgres.create()
        postgres.run(("UPDATE format SET version = %s", (FORMAT - 1,)))
        yield postgres


def test_users_are_listed_at_any_time_and_changed_only_while_stopped(older, store_url, tmp_path, monkeypatch):
    path = tmp_path / "cluster.yaml"
    path.write_text(json.dumps({"name": "a-city", "data_directory": str(tmp_path), "store": {"url": store_url}}))

    def user(*words):
        return CliRunner().invoke(main, ["user", *words, "--config", str(path)])

    assert user("add", "ana", "--role", "operator").exit_code == 0
    monkeypatch.setattr(user_change, "has_coordinator", AsyncMock(return_value=True))
    assert "runs an older release; change users with Kittiwake 0." in user("add", "bob", "--role", "operator").output
    listed = user("list").output
    assert ("ana" in listed, "bob" in listed) == (True, False)
    assert older.stored_format() == FORMAT - 1


def test_only_the_coordinator_of_the_latest_term_raises_the_format(older, store_url):
    config = Config(name="a-city", store=StoreSettings(store_url))
    LeaseTable(older, Candidate("actor", "node", "host", 1)).create()
    Ownership(older, "coordinator", 2).acquire()
    with closing(PostgresCoordinatorStore(config, 1)) as store, pytest.raises(Fenced):
        store.open()
    assert older.stored_format() == FORMAT - 1
    with closing(PostgresCoordinatorStore(config, 3)) as store:
        store.open()
    assert older.stored_format() == FORMAT


@pytest.mark.full
def test_old_writers_are_fenced_and_a_rollback_keeps_the_users(older, store_url, tmp_path):
    path = tmp_path / "cluster.yaml"
    path.write_text(json.dumps({"name": "a-city", "data_directory": str(tmp_path), "store": {"url": store_url}}))

    def run(*words):
        return CliRunner().invoke(main, [*words, str(path)]).output

    def upgrade():
        with closing(PostgresCoordinatorStore(Config(name="a-city", store=StoreSettings(store_url)), 1)) as store:
            store.open()
            store.write_autoscaler(b"new")

    (writer := Ownership(older, "the sessions of connection point 5", 9)).acquire()
    older.run(put_document("autoscaler.json", b"old"))
    assert "--store shows" in run("config", "check")
    assert f"from {FORMAT - 1} to {FORMAT}" in run("config", "check", "--store")
    upgrade()
    upgrade()  # a second start leaves the copy alone
    with pytest.raises(Fenced):
        writer.write()
    run("user", "add", "ana", "--role", "operator", "--config")
    assert "start it with" in run("store", "rollback", "--yes", "--config")
    assert (older.stored_format(), Documents(older).get("autoscaler.json")) == (FORMAT - 1, b"old")
    assert "ana" in run("user", "list", "--config")
    upgrade()
    run("store", "rollback", "--discard", "--config")
    assert "has no copy" in run("store", "rollback", "--yes", "--config")
    assert older.run(("SELECT to_regclass('before_upgrade_format')", ())) == [(None,)]


@pytest.mark.full
@pytest.mark.parametrize("is_killed", [False, True])
def test_a_rollback_returns_the_old_queues_with_new_identities(older, store_url, tmp_path, is_killed):
    path, config = tmp_path / "cluster.yaml", Config(name="a-city", store=StoreSettings(store_url))
    path.write_text(json.dumps({"name": "a-city", "data_directory": str(tmp_path), "store": {"url": store_url}}))
    client_id, head = f"{PUBLISHER_PREFIX}warm", SaveRule(1, 0, [], [(HEAD, 0, encode([6, "rule", 3]))])
    with opened(config) as sessions:
        sessions.write([*session(1, client_id, name=77), copies(1, 1, b"queued"), head])
        if is_killed:  # then all that is only in the session log
            kill(sessions)
    older.run(("DROP TABLE messages, offsets", ()))
    with closing(PostgresCoordinatorStore(config, 1)) as store:
        store.open()
    assert queues(saved(config)) == {client_id: [b"queued"]}
    assert "start it with" in CliRunner().invoke(main, ["store", "rollback", "--yes", "--config", str(path)]).output
    assert (older.stored_format(), older.run(("SELECT first FROM messages", ()))) == (FORMAT - 1, [])
    assert older.run(("SELECT entries FROM segments", ())) == [(copies(1, 1, b"queued").entries,)] * (not is_killed)
    found = saved(config)
    assert queues(found) == {client_id: [b"queued"]}
    assert decode_state(found.sessions[0].state).name != 77
    assert decode(found.sessions[0].rule_states[0][0][2])[2] > 10**15, "the results are numbered from the time"


def test_a_full_store_keeps_its_format_and_is_not_retried(older, store_url):
    older.create(
        "CREATE FUNCTION fail() RETURNS trigger AS $$ BEGIN RAISE disk_full; END $$ LANGUAGE plpgsql;"
        "CREATE TRIGGER no_space BEFORE INSERT ON documents EXECUTE FUNCTION fail();"
    )
    config = Config(name="a-city", store=StoreSettings(store_url))
    with closing(PostgresCoordinatorStore(config, 1)) as store, pytest.raises(StoreError, match="add space") as raised:
        store.open()
    assert (raised.type, older.stored_format()) == (StoreError, FORMAT - 1)


@pytest.mark.full
def test_config_check_reads_the_conditions_of_a_store(older, store_url, tmp_path):
    sinks = {"chat": {"filter": "condition == 'warm'", "webhook": {"url": "http://127.0.0.1:1/"}}}
    settings = {"name": "a-city", "data_directory": str(tmp_path), "store": {"url": store_url}, "sinks": sinks}
    (path := tmp_path / "cluster.yaml").write_text(json.dumps(settings))
    words = ["config", "check", "--store", str(path)]
    assert "no condition 'warm'" in CliRunner().invoke(main, words).output
    older.run(put_document(STATE_DOCUMENT, encode_state(StoredState(conditions={"warm": Definition("warm")}))))
    done = CliRunner().invoke(main, words)
    assert (done.exit_code, "no condition" in done.output) == (0, False)
