"""Tests of authentication and permissions on a complete in-process cluster."""

import asyncio
import itertools
from pathlib import Path

import pytest

from cluster.errors import ConfigError, ConnectionLostError
from cluster.testing import LocalCluster
from cluster.users.gate import NOBODY, WRONG
from tests.support.conversation import simulated

ROLES = {
    "sensor": {"set": {"station": "{user}"}, "publish": 'kind == "air"'},
    "district": {"receive": "district == 3"},
    "operator": {"publish": "all", "receive": "all"},
}
USERS = {"roles": ROLES, "users": {"pza": {"role": "sensor"}, "maria": {"role": "district"}, "o": {"role": "operator"}}}


@simulated
async def test_a_client_without_a_user_name_is_refused() -> None:
    async with LocalCluster(users=USERS) as cluster:
        with pytest.raises(ConnectionLostError, match=NOBODY) as raised:
            async with cluster.connect("lab"):
                pass
        assert raised.value.code == "login"


@simulated
async def test_a_user_logs_in_by_name_without_giving_a_password() -> None:
    async with LocalCluster(users=USERS) as cluster:
        async with cluster.connect(user="pza") as client:
            assert client.client_id.startswith("pza/")
        async with cluster.connect("/1", user="maria") as client:
            assert client.client_id == "maria/1"
        with pytest.raises(ConnectionLostError, match=WRONG):
            async with cluster.connect(user="pza", password="wrong"):
                pass


@simulated
async def test_who_asks_for_the_client_id_of_others_gets_nothing_and_takes_nothing() -> None:
    """The id's owner is unaffected, whether its session is live or durable, on the same or another connection point."""
    async with LocalCluster(users=USERS, connection_points=2) as cluster:
        live = cluster.connect("o/live", user="o")
        durable = cluster.connect("o/durable", user="o", durable=True)
        async with live, durable, cluster.connect("o/x", user="o") as publisher:
            streams = [await client.subscribe("n >= 0") for client in (live, durable)]
            await publisher.publish({"n": 0}, valid_for=60)

            async def refused(connection_point, client_id, is_durable):
                stranger = cluster.connect(
                    client_id, user="maria", connection_point=connection_point, reconnect=False, durable=is_durable
                )
                with pytest.raises(ConnectionLostError, match="user 'maria' may use the client ids") as raised:
                    await stranger
                assert raised.value.code == "client_id"
                await stranger.close(end_session=True)

            # The attempts run concurrently, because the broker delays each refusal by a second.
            attempts = itertools.product((0, 1), ("o/live", "o/durable", "o"), (False, True))
            await asyncio.gather(*itertools.starmap(refused, attempts))
            async with cluster.connect("maria/1", user="maria") as stranger:
                await stranger.unpublish(1, instance="any")
            late = await publisher.subscribe("n == 0", initial="valid")
            assert [one.attributes for one in await late.take(1)] == [{"n": 0}], "it is valid as before"
            await publisher.publish({"n": 1})
            for stream in streams:
                assert [one.attributes["n"] for one in await stream.take(2)] == [0, 1]


@simulated
async def test_a_user_that_is_disabled_is_gone_when_the_call_returns() -> None:
    async with LocalCluster(users=USERS) as cluster:
        client = cluster.connect(user="maria")
        await client
        stream = await client.subscribe("true")
        disabled = {**USERS["users"], "maria": {"role": "district", "disabled": True}}
        await cluster.change_users({**USERS, "users": disabled})
        with pytest.raises(ConnectionLostError, match="no longer allowed to connect"):
            await stream.take(1)
        await client.close()


def test_a_mistake_is_reported_before_the_cluster_starts(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"users:\d+: users.x.role: no role 'none'"):
        LocalCluster(users={**USERS, "users": {"x": {"role": "none"}}})
    path = tmp_path / "users.yaml"
    path.write_text("roles: {o: {receive: all}}\nusers: {x: {role: p, certificate: c}}")
    with pytest.raises(ConfigError, match=r"users.yaml:2: users.x.role: no role 'p'"):
        LocalCluster(users=path)
