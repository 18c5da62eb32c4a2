"""`/v1/latest` logs in once for many requests, and needs no coordinator."""

import asyncio

import aiohttp
import pytest

from actors.broker.clients import service_login
from actors.services.web.api import clients
from actors.services.web.site import Site
from cluster.errors import ConnectionLostError, KittiwakeError
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.waiting import deadline
from tests.support.web.browser import served
from tests.support.web.http_api import ServedApi, api_of, set_users


async def numbers(api, user=None, **parameters):
    return sorted(one["attributes"]["n"] for one in (await api.get("latest", user=user, **parameters))["readings"])


@conversation
async def test_searches_share_a_client_and_leave_no_subscription(tmp_path, monkeypatch):
    connected, start = [], clients.Client.__init__
    async with api_of(tmp_path, output={"path": "output", "all": True}) as api:
        monkeypatch.setattr(
            clients.Client, "__init__", lambda one, *a, **named: (connected.append(one), start(one, *a, **named))[1]
        )
        await api.post("publish?valid_for=1h", [{"n": n} for n in range(300)])

        async def publish_live():
            while True:
                await api.post("publish", [{"n": 1000}] * 10)

        publishing = asyncio.create_task(publish_live())
        found = await asyncio.gather(*(numbers(api, filter=f"n >= {40 * part}") for part in range(8)))
        publishing.cancel()
        assert found == [[*range(40 * part, 300)] for part in range(8)]
        assert await numbers(api, filter="n == 7", per="n", current="true") == [7]
        await api.get("latest", 422, limit=1)
        await api.get("latest", 422, limit=1, since="1m", per="n")
        (client,) = [one for one in connected if one.client_id.startswith("http-")]
        assert not client._streams


@conversation
async def test_concurrent_searches_are_not_refused_at_the_limit_of_one_client(tmp_path):
    set_users(tmp_path, {"ana": {"publish": "all", "receive": "all", "limits": {"subscriptions": 1}}})
    async with api_of(tmp_path) as api:
        await api.post("publish?valid_for=1h", {"n": 1}, user="ana")
        assert await asyncio.gather(*(numbers(api, "ana") for _ in range(6))) == [[1]] * 6


@conversation
async def test_new_clients_share_a_status_and_outlast_the_coordinator_but_not_the_cluster(tmp_path, monkeypatch):
    asked, is_away, is_stopped = [], False, False

    async def read_status(_):
        asked.append(1)
        if is_away:
            raise KittiwakeError("the coordinator does not answer")
        return await broker.admin.status()

    monkeypatch.setattr(service_login, "read_status", read_status)
    monkeypatch.setattr(service_login, "read_run_file", lambda _: None)
    monkeypatch.setattr(service_login, "is_stopped", lambda _: is_stopped)
    monkeypatch.setattr(service_login, "ADDRESSES_FRESH_S", 3600)
    async with edge_broker(tmp_path, web={"api": True}) as broker:
        (broker.config.directory / service_login.RUN_FILE).touch()
        for _ in range(3):
            async with service_login.local_client(broker.config) as client:
                await client.publish({"n": 1}, valid_for=60, key="k")
        assert len(asked) == 1
        is_away = True
        monkeypatch.setattr(service_login, "ADDRESSES_FRESH_S", 0)
        site = Site(broker.config, lambda **named: service_login.local_client(broker.config, **named))
        async with served(site) as url, aiohttp.ClientSession(url) as http:
            api = ServedApi(broker, url, http)
            assert set(await numbers(api)) == {1}
            async with api.events(initial="valid") as stream:
                assert await stream.values("n", 1) == [1]
        is_stopped = True
        with pytest.raises(ConnectionLostError, match="the coordinator does not answer"):
            await service_login.local_client(broker.config, connect_timeout_s=0.2)


@conversation
async def test_a_shared_client_follows_its_own_user_s_current_role(tmp_path):
    roles = {"ana": {"publish": "all", "receive": "all"}, "bob": {"receive": "n == 1"}}
    set_users(tmp_path, roles)
    async with api_of(tmp_path) as api:
        await api.post("publish?valid_for=1h", [{"n": 1}, {"n": 2}], user="ana")
        assert (await numbers(api, "ana"), await numbers(api, "bob")) == ([1, 2], [1])
        set_users(tmp_path, roles | {"ana": {"receive": "n == 2"}})
        async with deadline():
            while (found := await numbers(api, "ana")) == [1, 2]:  # until the broker has read the file
                await asyncio.sleep(0.02)
        assert (found, await numbers(api, "bob")) == ([2], [1])
