"""A user who vanishes from the users file loses access at once, and its data only after a day or `user remove`."""

import asyncio
import json
import re

import pytest

from actors.broker.storage import users_file
from actors.broker.storage.stored_users import users_in_force, users_reader
from cluster import connect
from cluster.errors import KittiwakeError
from cluster.mqtt.packets import DisconnectPacket
from cluster.users import missing
from cluster.users.document import BAN, Certificates, Role, User, UsersDocument
from cluster.users.secrets import stored_secret
from tests.integration.commands.user_store_support import Machine
from tests.support.brokers.edge_commands import edge, write
from tests.support.clients.cli import kittiwake
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.users.tokens import ISSUER, keys, public, token
from tests.support.waiting import deadline

ROLES = {"all": {"publish": "all", "receive": "all", "define": "all"}}


def entry(secret, **more):
    return {"role": "all", "secrets": [str(stored_secret(secret))], **more}


def save(folder, sections=None, **users):
    document = {"roles": ROLES, "users": {"boss": entry("boss"), **users}, **(sections or {})}
    (folder / "data").mkdir(exist_ok=True)
    users_file.write_users(folder / "data" / "users.yaml", json.dumps(document))


async def edit(broker, folder, **users):
    version = (await broker.admin.users())["version"]
    save(folder, **users)
    async with deadline():
        while (state := await broker.admin.users())["version"] == version or state["waiting"]:
            await asyncio.sleep(0.01)


def bolt(broker, secret="bolt"):
    return connect(broker.url, client_id="/1", user="bolt", password=secret, durable=True)


async def leave_data(broker):
    async with bolt(broker) as client:
        await client.subscribe("exists n")
        await client.define("bolt/high", "exists n then when n > 1 per all")


async def data_of(client):
    async with client:
        return len(client.held), len(await client.conditions())


async def command(path, *words):
    return await asyncio.to_thread(kittiwake, "user", *words, "--config", path)


@pytest.fixture(autouse=True)
def prompt_polls(monkeypatch):
    monkeypatch.setattr(users_file, "POLL_S", 0.01)


@pytest.mark.parametrize(
    ("before", "secret", "after", "kept"),
    [
        ({}, "bolt", {}, 1),
        ({"id": "a"}, "new", {"id": "a"}, 1),
        ({"id": "a"}, "bolt", {}, 1),
        ({}, "new", {}, 0),
        ({"id": "a"}, "bolt", {"id": "b"}, 0),
    ],
)
@conversation
async def test_only_the_same_id_or_secret_gets_the_data_back(tmp_path, before, secret, after, kept):
    save(tmp_path, bolt=entry("bolt", **before))
    async with edge(write(tmp_path)) as broker:
        await leave_data(broker)
        await edit(broker, tmp_path, blot=entry("bolt", **before))
        with pytest.raises(KittiwakeError, match="wrong"):
            await data_of(bolt(broker))
        await edit(broker, tmp_path, bolt=entry(secret, **after))
        assert await data_of(bolt(broker, secret)) == (kept, kept)


@pytest.mark.parametrize("end", [None, "a day", "remove", "remove while stopped"])
@conversation
async def test_the_data_survive_restarts_until_a_day_has_passed_or_the_user_is_removed(tmp_path, monkeypatch, end):
    save(tmp_path, bolt=entry("bolt"))
    async with edge(path := write(tmp_path)) as broker:
        await leave_data(broker)
    if end == "remove while stopped":
        assert "stay" in (await command(path, "remove", "bolt")).stderr
    save(tmp_path)
    monkeypatch.setattr(missing, "KEPT_MS", 300 if end == "a day" else missing.KEPT_MS)
    async with edge(path) as broker:
        if end == "remove":
            assert (await command(path, "remove", "bolt")).exit_code == 0
        async with deadline():
            while end and await broker.admin.conditions():
                await asyncio.sleep(0.01)
        await edit(broker, tmp_path, bolt=entry("bolt"))
        assert await data_of(bolt(broker)) == ((0, 0) if end else (1, 1))


@conversation
async def test_the_list_and_the_status_show_until_when_the_data_are_kept(tmp_path):
    save(tmp_path, bolt=entry("bolt"))
    async with edge(path := write(tmp_path)) as broker:
        await leave_data(broker)
        await edit(broker, tmp_path)
        status = await broker.admin.status()
        until = status["missing_users"]["bolt"]
        assert [until in one["text"] for one in status["warnings"] if "'bolt'" in one["text"]] == [True]
        table = (await command(path, "list")).stdout
        assert re.search(rf"bolt +nothing \(missing; data kept until {until}\)", table)
        assert "ATTRIBUTES" not in table
        rows = {one["name"]: one for one in json.loads((await command(path, "list", "--json")).stdout)}
        assert rows["bolt"].items() >= {"role": "", "disabled": True, "logins": [], "kept_until": until}.items()
    assert "bolt" in (await command(path, "list")).stdout
    assert "bolt" not in (await command(path, "list", "--json")).stdout  # as in 0.25, without its usage


def test_with_a_store_only_user_remove_deletes_at_once(tmp_path, store_url):
    def in_force():
        return {name: one.disabled for name, one in users_in_force(one.config, users_reader(one.config)).users.items()}

    one, edited = Machine(tmp_path, store_url), tmp_path / "edited.yaml"
    for name in ("boss", "acme", "bolt"):
        one.run("user", "add", name, "--role", "operator")
    edited.write_text(one.run("user", "export").stdout.replace("bolt:", "blot:"))
    assert "'bolt': missing" in one.run("user", "apply", str(edited)).stderr
    one.run("user", "remove", "acme")
    assert in_force() == {"boss": False, "blot": False, "bolt": True}
    one.run("user", "remove", "bolt")
    assert in_force() == {"boss": False, "blot": False}
    edited.write_text(one.run("user", "export").stdout.replace("blot:", "bolt:"))
    one.run("user", "apply", str(edited))
    assert "missing user blot are deleted" in one.run("user", "add", "blot", "--role", "operator").stderr


def test_the_guests_keep_their_data_while_their_section_is_missing():
    without = UsersDocument({"r": Role()}, {"boss": User("r", certificate="boss")})
    memory, _ = missing.follow({}, UsersDocument(without.roles, without.users, certificates=Certificates("r")), 0)
    for now_ms, is_removed in ((1, False), (missing.KEPT_MS, False), (missing.KEPT_MS + 1, True)):
        memory, in_force = missing.follow(memory, without, now_ms)
        assert in_force.has_removed("lamp", "") == is_removed


def test_banning_a_missing_user_deletes_nothing():
    memory, _ = missing.follow({}, UsersDocument(users={"bolt": User("r", certificate="bolt", id="a")}), 0)
    for users in ({}, {"bolt": BAN}):
        memory, in_force = missing.follow(memory, UsersDocument(users=users), 1)
    assert (in_force.has_removed("bolt", "a"), in_force.users["bolt"].disabled) == (False, True)
    assert missing.follow(memory, UsersDocument(users=users), 2 * missing.KEPT_MS)[1].users == users


@conversation
async def test_disable_bans_a_device_that_is_not_listed(tmp_path):
    async def log_in():
        password = token(sub="d4", role="all", iat=None, exp=10**10).encode()
        return await Device().connect(broker.mqtt_port, "d", username="d4", password=password)

    (tmp_path / "keys.json").write_text(keys(public("ES", "ES256")))
    save(tmp_path, {"tokens": {"issuer": ISSUER, "audience": "kittiwake", "keys": str(tmp_path / "keys.json")}})
    async with edge(path := write(tmp_path)) as broker:
        device = await log_in()
        assert (await command(path, "disable", "d4")).exit_code == 0
        await device.get(DisconnectPacket)
        assert (await log_in()).answer.reason
        assert re.search(r"d4 +nothing \(banned\)", (await command(path, "list")).stdout)
        assert "disabled" in (await command(path, "check", "d4")).output
        await command(path, "enable", "d4")
        assert not (await log_in()).answer.reason
        await Device.close_all()
