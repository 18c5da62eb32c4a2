"""A report that is placed on a gateway, through real brokers with users, sockets and files."""

import asyncio
import contextlib

import pytest

from actors.tools.commands.condition import _runs_on
from cluster import connect
from tests.support.brokers.edge import edge_broker, write_users
from tests.support.brokers.gateway import gateway
from tests.support.conversation import conversation
from tests.support.waiting import deadline, until

AIR = "exists no2 then show sum(no2) every 1s per district late 1m"
EDGE = {"publish": 'customer == "acme" and topic starts_with "{user}/"', "carry": True, "interest": "filter"}


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.parametrize("change", [{}, {"set": {"district": 1}}, {"carry": False}, {"interest": "wanted"}], ids=str)
@conversation
async def test_a_gateway_summarises_what_both_roles_allow(tmp_path, change):
    (tmp_path / "data").mkdir()
    tenant = {"receive": 'customer == "{user}" and no2 < 100', "define": "own"}
    write_users(tmp_path / "data", acme=tenant, bolt=tenant, **{"house-7": EDGE | change})
    (secret := tmp_path / "secret").write_text("house-7")
    async with (
        edge_broker(tmp_path / "data") as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
        connect(city.url, user="acme", password="acme") as acme,
        connect(city.url, user="bolt", password="bolt") as bolt,
    ):
        await bolt.define("bolt/air", AIR, place="gateways")
        defined = await acme.define("acme/air", AIR, place="gateways")
        assert defined.place == "gateways"
        assert "neither the map nor the stored readings" in defined.warning
        results = await acme.subscribe('condition == "acme/air"')
        async with gateway(tmp_path, home, city.url, user="house-7", password_file=str(secret)) as (up, _):
            await up.subscribed()
            await until(lambda: up.status().interest_is_current and (change or up.status().interest != "true"))
            reading = {"customer": "acme", "district": 1}
            await sensor.publish(reading | {"no2": 50})  # without a topic, the gateway may not publish it
            await sensor.publish_many([reading | {"topic": "air", "no2": no2} for no2 in (500, 1, 2, 4)])
            total = 0
            while total < 7:
                total += (await anext(results)).attributes["no2_sum"]
            assert total == 7
            await until(lambda: up.status().refused == 1)
            status = up.status()
            assert (status.placed_reports, status.summarised) == ((0, 0) if change else (1, 3))
            assert all(name in status.interest_note for name in change)
            async with deadline():
                while not (listed := await city.admin.conditions())[0]["gateways"]:
                    await asyncio.sleep(0.05)
            expected = [f"1 core, {0 if change else 1} of 1 gateways", "1 core, 0 of 0 gateways"]
            assert list(map(_runs_on, listed)) == expected


@pytest.mark.full
@pytest.mark.parametrize("event", ["stop", "role"])
@conversation
async def test_open_summaries_are_sent_at_a_stop_and_lost_with_the_role(tmp_path, event):
    (tmp_path / "data").mkdir()
    role = EDGE | {"publish": "exists no2"}
    write_users(tmp_path / "data", **{"house-7": role})
    (secret := tmp_path / "secret").write_text("house-7")
    report = {"filter": AIR.replace("1s", "1d").replace("1m", "1h"), "place": "gateways"}
    async with (
        edge_broker(tmp_path / "data", conditions={"air": report}) as city,
        edge_broker(tmp_path / "home") as home,
        connect(home.url) as sensor,
    ):

        async def run():
            login = {"user": "house-7", "password_file": str(secret)}
            with contextlib.suppress(asyncio.CancelledError):
                async with gateway(tmp_path, home, city.url, outbox={"window": 4}, **login) as (up, _):
                    await up.subscribed()
                    await until(lambda: up.status().placed_reports)
                    await sensor.publish_many({"district": n, "no2": 1} for n in range(20))
                    await until(lambda: up.status().summarised == 20 and up.status().sent)
                    if event == "role":
                        write_users(tmp_path / "data", **{"house-7": role | {"set": {"district": 1}}})
                        await until(lambda: up.status().dropped)
                    asyncio.current_task().cancel()  # as a signal does
                    await asyncio.Event().wait()
            return up.status()

        status = await asyncio.create_task(run())
        assert (status.sent, bool(status.last_loss)) == ((20, False) if event == "stop" else (1, True))
