"""`kittiwake user list` on a running cluster: each user's rates and the limits that throttle the user."""

import asyncio
import json
import re
from types import SimpleNamespace

import pytest

from actors.broker.storage.users_file import write_users
from actors.tools.commands import user_list
from cluster.errors import KittiwakeError
from cluster.testing import LocalCluster
from tests.support.clients.cli import kittiwake

USERS = """
roles:
  station: {publish: all, limits: {publications_per_s: 10}}
  office: {receive: all, limits: {subscriptions: 1}}
users:
  roof: {role: station, certificate: roof.example}
  centre: {role: office, certificate: centre.example}
  away: {role: office, certificate: away.example}
"""


@pytest.fixture
def path(tmp_path, monkeypatch):
    (tmp_path / "mine.yaml").write_text("data_directory: .\n")
    monkeypatch.setenv("KITTIWAKE_CONFIG", str(tmp_path / "mine.yaml"))
    monkeypatch.setattr(user_list, "MEASURE_S", 0)
    write_users(tmp_path / "users.yaml", USERS)
    return tmp_path / "users.yaml"


async def usage_under_load(path):
    """Return the cluster's usage report once a continuously publishing station is being throttled."""
    async with (
        asyncio.timeout(60),
        LocalCluster(connection_points=2, users=path) as cluster,
        cluster.connect("roof/1", user="roof") as roof,
        cluster.connect("centre/1", user="centre") as centre,
        cluster.connect("centre/2", user="centre", connection_point=1),
    ):
        stream = await centre.subscribe("no2 > 0")
        while True:
            await roof.publish({"no2": 1})
            await anext(stream)
            found = await cluster.admin.usage()
            if found["users"]["roof"]["held_by"] and found["users"]["centre"]["notifications_per_s"]:
                return found


@pytest.mark.full
def test_rates_and_limits_are_shown_for_each_user(path, monkeypatch):
    found = asyncio.run(usage_under_load(path))
    monkeypatch.setattr(user_list, "admin_for", lambda _: SimpleNamespace(usage=lambda: asyncio.sleep(0, found)))
    roof, centre, away = json.loads(kittiwake("user", "list", "--json").stdout)
    assert (roof["connections"], roof["held_by"], roof["notifications_per_s"]) == (1, ["publications_per_s"], 0)
    assert roof["publications_per_s"] > 0
    assert (centre["connections"], centre["subscriptions"], centre["held_by"]) == (2, 1, ["subscriptions"])
    assert centre["filter_bytes"] > roof["filter_bytes"] == 0
    assert (away["name"], away["connections"], away["held_by"]) == ("away", 0, [])
    heading, first, *_ = kittiwake("user", "list").stdout.splitlines()
    assert heading.index("HELD BY") == first.index("publications_per_s")


def test_the_users_are_listed_though_the_cluster_does_not_answer(path, monkeypatch):
    async def usage():
        raise KittiwakeError("no answer")

    monkeypatch.setattr(user_list, "admin_for", lambda _: SimpleNamespace(usage=usage))
    result = kittiwake("user", "list")
    assert (result.exit_code, len(result.stdout.splitlines())) == (0, 4)
    assert "the users' rates are not known: no answer" in result.stderr


def test_the_json_has_the_login_methods(path):
    kittiwake("user", "add", "guest", "--role", "office", "--anonymous", "--listener", "mqtt")
    kittiwake("user", "add", "anna", "--role", "office", "--password", "--weak", stdin="short\n")
    kittiwake("user", "rotate", "anna", "--keep", "1h")
    until = re.search(r"a weak password until (\S+)", kittiwake("user", "list").stdout)[1]
    found = {one["name"]: one for one in json.loads(kittiwake("user", "list", "--json").stdout)}
    assert found["roof"]["logins"] == [{"method": "certificate", "name": "roof.example"}]
    assert (found["guest"]["logins"], found["guest"]["listeners"]) == ([{"method": "anonymous"}], ["mqtt"])
    assert found["anna"]["logins"] == [{"method": "secret"}, {"method": "weak_password", "until": until}]
