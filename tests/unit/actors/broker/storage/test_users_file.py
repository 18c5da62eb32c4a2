"""The users file: errors that prevent startup, updates sent to the coordinator, and concurrent writers."""

import asyncio
import contextlib
import errno
import os
from pathlib import Path
from typing import Any

import pytest

from actors.broker.storage import users_file
from actors.broker.storage.listed_users import ListedUsers
from actors.broker.storage.users_file import UsersFile, locked, write_users
from cluster.config import Config, config_from
from cluster.errors import ConfigError, KittiwakeError
from cluster.users.document import decode
from tests.support.conversation import conversation
from tests.support.storage import text_with, with_tokens
from tests.support.users.cluster import UserCluster
from tests.support.users.tokens import keys, public
from tests.support.waiting import until


def started() -> UserCluster:
    """Return a newly started cluster that has not received its users yet."""
    cluster = UserCluster()
    cluster.control.machine._shared.stored.users = None
    return cluster


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(users_file, "POLL_S", 0)
    monkeypatch.setattr(users_file, "AGAIN_S", 0)
    return tmp_path / "users.yaml"


def settings(path: Path, **port: Any) -> Config:
    return config_from({"data_directory": str(path.parent), "client_port": port}, guarded=False)


def test_a_port_that_others_reach_needs_users(path: Path) -> None:
    say = print
    UsersFile(settings(path), say).check()
    UsersFile(settings(path, host="0.0.0.0", insecure="no-users"), say).check()
    for insecure, accepted in ((False, "no-users"), ("no-tls", "true")):
        with pytest.raises(ConfigError) as caught:
            UsersFile(settings(path, host="0.0.0.0", insecure=insecure), say).check()
        assert str(caught.value) == (
            "client_port.host: 0.0.0.0 is open to others and there are no users: run "
            f'"kittiwake user add NAME --role ROLE", or set client_port.insecure: {accepted}'
        )
    write_users(path, text_with("anna"))
    UsersFile(settings(path, host="0.0.0.0"), say).check()


def test_a_file_that_is_named_must_be_there_and_without_mistakes(path: Path) -> None:
    config = config_from({"users": str(path)})
    with pytest.raises(ConfigError, match=r"users\.yaml is not there; `kittiwake user add"):
        UsersFile(config, print).check()
    write_users(path, text_with("anna").replace("role: operator", "role: operater"))
    with pytest.raises(ConfigError, match=r"users\.yaml:3: users\.anna\.role: no role 'operater'"):
        UsersFile(config, print).check()


@conversation
async def test_the_coordinator_follows_the_file(path: Path) -> None:
    write_users(path, text_with("anna"))
    cluster, said = started(), list[str]()
    file = UsersFile(settings(path), said.append)
    cluster.away = True
    beginning = asyncio.create_task(file.begin(cluster.admin, 30))
    await asyncio.sleep(0)
    cluster.away = False
    await beginning
    assert cluster.users == {"anna"}
    keeping = asyncio.create_task(file.keep(cluster.admin))
    write_users(path, text_with("anna", "eva"))
    await until(lambda: cluster.users == {"anna", "eva"})
    assert said == [], "the coordinator logs the change"

    path.write_text("users: {")
    await until(lambda: len(said) == 1)
    assert said[0].startswith(f"the users are unchanged: {path}:")
    await until(lambda: bool(cluster.failed))
    assert cluster.users == {"anna", "eva"}
    path.unlink()
    await until(lambda: "No such file" in cluster.failed)
    assert cluster.users == {"anna", "eva"}, "a file that is gone opens nothing"

    cluster.away = True
    write_users(path, text_with("tom"))
    for _ in range(100):
        await asyncio.sleep(0)
    cluster.away = False
    await until(lambda: cluster.users == {"tom"})
    await until(lambda: not cluster.failed)

    await cluster.admin.users(users_file.encode(decode(b"\x80")))  # somebody else hands over something older
    await until(lambda: cluster.users == {"tom"})
    keeping.cancel()


@conversation
async def test_a_cluster_without_users_gets_them_once_there_is_a_file(path: Path) -> None:
    cluster = started()
    file = UsersFile(settings(path), print)
    await file.begin(cluster.admin, 30)
    assert cluster.users == set()
    keeping = asyncio.create_task(file.keep(cluster.admin))
    for _ in range(100):
        await asyncio.sleep(0)
    write_users(path, text_with("anna"))
    await until(lambda: cluster.users == {"anna"})
    keeping.cancel()


@conversation
async def test_a_mistake_that_comes_between_the_check_and_the_start_prevents_it(path: Path) -> None:
    write_users(path, "users: {")
    with pytest.raises(ConfigError, match="not YAML"):
        await UsersFile(settings(path), print).begin(started().admin, 30)


@conversation
async def test_one_at_a_time_may_change_the_file(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    order = []

    async def other() -> None:
        async with locked(path):
            order.append("other")

    async with locked(path):
        waiting = asyncio.create_task(other())
        await asyncio.sleep(0.05)
        order.append("first")
        monkeypatch.setattr(users_file, "LOCK_S", 0)
        with pytest.raises(KittiwakeError, match="in use by another command"):
            async with locked(path):
                pass
    with contextlib.suppress(KittiwakeError):
        await waiting
    assert order[0] == "first"


def test_a_file_is_written_whole_for_its_owner_alone(path: Path) -> None:
    path.write_text("old")
    path.chmod(0o644)
    link = path.with_name("link.yaml")
    link.symlink_to(path)
    write_users(link, "new")
    assert (path.read_text(), path.stat().st_mode & 0o777, link.is_symlink()) == ("new", 0o600, True)
    assert sorted(os.listdir(path.parent)) == ["link.yaml", "users.yaml"]


@conversation
async def test_an_invalid_file_is_not_read_again_because_a_missing_users_day_has_ended(path, monkeypatch):
    write_users(path, text_with("anna"))
    cluster, file = started(), UsersFile(settings(path), print)
    await file.begin(cluster.admin, 30)
    monkeypatch.setattr(ListedUsers, "is_due", True)
    write_users(path, "users: {")
    await file._poll(cluster.admin)
    monkeypatch.setattr(users_file, "read_users", lambda *_: pytest.fail("it was read again"))
    await file._poll(cluster.admin)
    assert "not YAML" in cluster.failed


def keys_in(cluster):
    users = cluster.control.machine._shared.stored.users
    return decode(users.document).tokens.keys


@conversation
async def test_new_keys_are_handed_over_at_once_and_damaged_ones_never(path):
    first, second = (keys(public("ES", "ES256", kid=kid)) for kid in ("one", "another"))
    jwks = with_tokens(path)
    jwks.write_text(first)
    cluster, said = started(), []
    file = UsersFile(settings(path), said.append)
    await file.begin(cluster.admin, 30)
    keeping = asyncio.create_task(file.keep(cluster.admin))
    jwks.write_text(second)
    await until(lambda: keys_in(cluster) == second)
    jwks.write_text("")
    await until(lambda: "last good content stays in use" in cluster.failed)
    assert said[-1] == cluster.failed
    assert keys_in(cluster) == second
    keeping.cancel()

    restarted, file = started(), UsersFile(settings(path), print)
    await file.begin(restarted.admin, 30)
    assert keys_in(restarted) == second
    keeping = asyncio.create_task(file.keep(restarted.admin))
    with_tokens(path, "other")
    await until(lambda: "nobody logs in by `tokens`" in restarted.failed)
    assert keys_in(restarted) == "", "one issuer's keys are not another's"
    with pytest.raises(ConfigError, match="not a JWKS"):
        UsersFile(settings(path), print).check()
    jwks.write_text(first)
    await until(lambda: not restarted.failed and keys_in(restarted) == first)
    keeping.cancel()


@conversation
async def test_no_error_in_reading_ends_the_watch(path, monkeypatch):
    write_users(path, text_with("anna"))
    cluster, file = started(), UsersFile(settings(path), print)
    await file.begin(cluster.admin, 30)
    keeping = asyncio.create_task(file.keep(cluster.admin))
    with monkeypatch.context() as patch:
        patch.setattr(users_file, "read_users", lambda *_: int("damaged"))
        write_users(path, text_with("eva"))
        await until(lambda: "ValueError" in cluster.failed)
    write_users(path, text_with("tom"))
    await until(lambda: cluster.users == {"tom"})
    keeping.cancel()


@conversation
async def test_a_role_that_grants_too_much_is_reported_once_and_holds(path):
    text = text_with("anna").replace("receive: all", """receive: 'topic starts_with "{user}/"', carry: true""")
    write_users(path, text)
    cluster, said = started(), []
    file = UsersFile(settings(path), said.append)
    for _ in range(2):
        await file.begin(cluster.admin, 30)
    assert ["lets each gateway" in line for line in said] == [True]
    assert (cluster.users, cluster.failed) == ({"anna"}, "")


def test_a_users_file_that_cannot_be_reached_does_not_open_the_broker(tmp_path, monkeypatch):
    config, stat = config_from({"data_directory": str(tmp_path)}), os.stat

    def guarded(path, **options):  # root may enter every folder
        if Path(path) == config.users_file:
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(os, "stat", guarded)
    with pytest.raises(PermissionError, match=r"users\.yaml"):
        UsersFile(config, print).check()
