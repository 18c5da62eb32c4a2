"""`kittiwake user` with a store: edits from several machines, editing by hand, and local files."""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from actors.broker.clients.service_login import read_secret
from actors.broker.startup.owners import ForeignDataError, take_data
from actors.broker.startup.run_files import RunFile, remove_run_file, write_run_file
from actors.broker.storage import shared_store
from actors.broker.storage.database import StoreError
from actors.broker.storage.shared_store import cached_document, open_store, read_document
from actors.broker.storage.stored_users import change_users, import_users, local_users_warning, users_reader
from actors.broker.storage.users_file import write_users
from actors.services.web.console.key import new_key, read_key
from actors.services.web.users import KnownUsers
from actors.tools.commands.user_change import admin_for
from bench.common.servers import unused_port
from cluster.config import Config, StoreSettings
from tests.integration.commands.user_store_support import Machine
from tests.support.conversation import conversation
from tests.support.storage import text_with, with_tokens
from tests.support.users.tokens import keys, public


@pytest.fixture
def one(tmp_path, store_url):
    return Machine(tmp_path / "one", store_url)


@pytest.fixture
def other(tmp_path, store_url):
    return Machine(tmp_path / "other", store_url)


def test_users_and_the_web_secrets_are_the_same_on_every_machine(one, other):
    assert one.run("user", "add", "anna", "--role", "operator").exit_code == 0
    secret = other.run("user", "add", "portal", "--role", "subscriber").stdout.strip()
    assert other.run("user", "disable", "anna").exit_code == 0
    assert "disabled: a secret" in one.run("user", "list").stdout
    assert read_secret(one.config) == secret
    assert new_key(other.config) == read_key(one.config)
    assert not [*one.config.directory.iterdir(), *other.config.directory.iterdir()]


def test_a_change_is_repeated_on_top_of_a_concurrent_one(one):
    def append(number):
        with open_store(one.config) as store:
            for step in range(5):
                change_users(store, lambda stored, line=f"{number}.{step} ": replace(stored, text=stored.text + line))

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(append, range(4)))
    assert sorted(users_reader(one.config).text().split()) == [f"{n}.{step}" for n in range(4) for step in range(5)]


def test_roles_are_edited_by_export_and_apply_without_losing_other_changes(one, other, tmp_path):
    one.run("user", "add", "anna", "--role", "operator")
    edited = tmp_path / "edited.yaml"

    def export_and_edit():
        edited.write_text(one.run("user", "export").stdout.replace("roles:\n", "roles:\n  nobody: {}\n"))

    export_and_edit()
    other.run("user", "add", "ben", "--role", "publisher")
    stale = one.run("user", "apply", str(edited))
    assert (stale.exit_code, "at revision 2" in stale.stderr) == (1, True)
    export_and_edit()
    assert one.run("user", "apply", str(edited)).exit_code == 0
    assert ("nobody" in other.users().roles, list(other.users().users)) == (True, ["anna", "ben"])
    edited.write_text("users: {anna: {role: none}}\n")
    assert f"{edited}:1" in one.run("user", "apply", "--force", str(edited)).stderr
    assert "ben" in other.users().users


def test_a_local_file_is_copied_with_its_keys_once_and_later_edits_are_reported(one, other):
    jwks, path = keys(public("ES", "ES256", kid="one")), one.config.users_file
    with_tokens(path).write_text(jwks)
    assert "was copied to the store" in one.run("user", "list").stderr
    assert other.run("user", "add", "ben", "--role", "operator").exit_code == 0
    assert other.users().tokens.keys == jwks
    assert str(path) not in one.run("user", "list").stderr
    write_users(path, text_with("carla"))
    assert "is NOT in effect" in local_users_warning(one.config)[0]
    assert f"{path} is NOT in effect" in one.run("user", "list").stderr
    assert one.run("user", "apply", str(path)).exit_code == 1
    assert one.run("user", "apply", "--force", str(path)).exit_code == 0
    assert list(other.users().users) == ["carla"]
    assert str(path) not in one.run("user", "list").stderr


def test_import_copies_the_users_and_the_web_secret(one):
    assert import_users(Path(), one.config) == []
    write_users(one.config.users_file, text_with("anna", "web"))
    (one.config.directory / "web.secret").write_text("s3cret\n")
    assert import_users(Path(), one.config) == ["2 users"]
    assert read_document(one.config, "web.secret") == b"s3cret"


@conversation
async def test_the_web_process_keeps_the_last_users_while_the_store_is_down_and_fails_closed(one, monkeypatch):
    def unreachable(config, name):
        raise StoreError("unreachable")

    monkeypatch.setattr(shared_store, "FRESH_S", -1)
    monkeypatch.setattr(shared_store, "REFRESH_S", None)
    known = KnownUsers(one.config)
    with monkeypatch.context() as outage:
        outage.setattr(shared_store, "read_document", unreachable)
        assert not (await known.gate()).is_open
    assert (await known.gate()).is_open
    write_users(one.config.users_file, text_with("anna"))
    import_users(Path(), one.config)
    assert not (await known.gate()).is_open
    monkeypatch.setattr(shared_store, "read_document", unreachable)
    assert b"anna" in cached_document(one.config, "users")


def test_errors_about_the_store_explain_what_to_check_and_never_show_the_password(
    postgres_server, tmp_path, monkeypatch
):
    def error_of(url, **more):
        with pytest.raises(StoreError) as raised, open_store(Config(store=StoreSettings(url, **more))):
            pass
        assert "hunter2" not in str(raised.value)
        return str(raised.value)

    url = postgres_server.url("missing").replace("kittiwake@", "kittiwake:hunter2@")
    assert 'database "missing" does not exist; create it' in error_of(url)
    closed = error_of(f"postgresql://kittiwake:hunter2@127.0.0.1:{unused_port()}/x")
    assert ("127.0.0.1" in closed, "PostgreSQL is running" in closed) == (True, True)
    assert "must exist on every machine" in error_of(url, password_file=str(tmp_path / "none"))
    assert "not a valid PostgreSQL URL" in error_of("postgresql://kittiwake:hunter2@[/x")
    for password in ("a@hunter2", "a/hunter2"):
        assert "percent-encode" in error_of(f"postgresql://kittiwake:{password}@127.0.0.1:{unused_port()}/x")
    monkeypatch.setitem(sys.modules, "actors.broker.storage.postgres", None)
    assert "pip install '.[postgres]'" in error_of(url)


def test_an_idle_web_process_waits_for_a_slow_store_instead_of_using_old_users(monkeypatch):
    now_s, contents = 0.0, iter([b"with anna", b"without anna"])

    def read_slowly(config, name):
        time.sleep(0.02)
        return next(contents)

    monkeypatch.setattr(shared_store, "_cache", {})
    monkeypatch.setattr(shared_store, "REFRESH_S", 0)
    monkeypatch.setattr(shared_store, "read_document", read_slowly)
    monkeypatch.setattr(shared_store, "time", SimpleNamespace(monotonic=lambda: now_s))
    assert cached_document(Config(), "users") == b"with anna"
    now_s += 3600
    assert cached_document(Config(), "users") == b"without anna"


def test_the_export_of_another_cluster_is_applied_only_by_force(one, other, tmp_path):
    other.path.write_text(other.path.read_text().replace("name: city", "name: trial"))
    for machine, user in ((one, "anna"), (other, "bob")):  # both are then at the same revision
        assert machine.run("user", "add", user, "--role", "operator").exit_code == 0
    (file := tmp_path / "edited.yaml").write_text(other.run("user", "export").stdout)
    assert "has the users of cluster 'trial'" in one.run("user", "apply", str(file)).stderr
    assert list(one.users().users) == ["anna"]
    file.write_text(file.read_text().replace(" Cluster: trial.", ""))  # as an earlier release exports it
    assert "cluster 'city', data in the store" in one.run("user", "apply", str(file)).stderr
    assert list(one.users().users) == ["bob"]


def test_a_cluster_keeps_its_output_when_it_moves_to_a_store_and_to_other_machines(tmp_path, store_url):
    output = f"output: {{path: 'file://{tmp_path}/log'}}\n"
    one, other = (Machine(tmp_path / name, store_url, output) for name in ("one", "other"))
    take_data(replace(one.config, store=StoreSettings()), None)
    for machine in (one, other, one):
        take_data(machine.config, str(machine.path))
    with pytest.raises(ForeignDataError, match="belongs to cluster 'city'"):
        take_data(replace(other.config, name="trial"), str(other.path))


def test_a_running_cluster_is_found_by_its_name_and_store(one, other):
    write_run_file(one.config, RunFile("city", os.getpid(), "127.0.0.1", unused_port(), "00", []))
    try:
        assert admin_for(other.config) is not None
        assert admin_for(replace(other.config, name="trial")) is None
    finally:
        remove_run_file(one.config)
