"""After an upgrade from the baseline with an unchanged configuration, nobody sees more, and nothing is deleted."""

import asyncio
import json
import signal
import urllib.error
import urllib.request

import pytest

from bench.common.process import free_ports
from cluster.client import connect
from cluster.mqtt.packets import DisconnectPacket, PubackPacket, PublishPacket, TopicRequest
from cluster.users.secrets import stored_secret
from tests.support import processes
from tests.support.mqtt.device import Device
from tests.support.processes import Up
from tests.support.releases import BASELINE, install_release
from tests.support.waiting import deadline, take, wait_for

pytestmark = [pytest.mark.live, pytest.mark.slow]

SECRET = "a secret of this test"
ROLES = {
    "operator": {"publish": "all", "receive": "all", "past": "all"},
    "customer": {"receive": 'customer == "{user}" or public == true', "past": "all"},
    "subscriber": {"receive": "all"},
}
USERS = {"boss": "operator", "acme": "customer", "globex": "customer", "portal": "subscriber"}
READINGS = [
    {"customer": "acme", "station": "flat-7", "lat": 40.4, "lon": -3.7, "door_code": 4711, "n": 0},
    {"customer": "globex", "n": 1},
    {"public": True, "station": "roof", "lat": 40.5, "lon": -3.7, "no2": 45, "n": 2},
]
BATCH = json.dumps([{"customer": "globex", "m": 1}, {"customer": "acme", "m": 2}]).encode()
GROUP = "$share/workers/site/#"


class Site:
    """A cluster with the tutorial's output of 0.26, which has no retention."""

    def __init__(self, folder):
        self.port = free_ports(3)
        secrets = [str(stored_secret(SECRET))]
        users = {"roles": ROLES, "users": {name: {"role": role, "secrets": secrets} for name, role in USERS.items()}}
        for name, text in (("users.yaml", json.dumps(users)), ("portal.secret", SECRET)):
            (folder / name).touch(0o600)
            (folder / name).write_text(text)
        self.up = Up(
            folder,
            users="users.yaml",
            output={"path": "output", "all": True},
            client_port={"port": self.port},
            mqtt={"port": self.port + 1},
            web={"port": self.port + 2, "password_file": "portal.secret"},
            metrics={"port": 0},
        )

    def sdk(self, user, **options):
        return connect(f"kittiwake://127.0.0.1:{self.port}", user=user, password=SECRET, **options)

    async def mqtt(self, user, client_id):
        login = {"username": user, "password": SECRET.encode(), "clean_start": False}
        return await Device(4).connect(self.port + 1, client_id, **login)

    def public_values(self, station, quantity):
        url = f"http://127.0.0.1:{self.port + 2}/history?station={station}&quantity={quantity}&days=1"
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as reply:
                return json.load(reply)["values"]
        except urllib.error.HTTPError as refusal:
            refusal.close()
        except OSError:  # the web server is still starting
            pass
        return []


async def fill(site):
    """Leave queues, retained messages and stored rows behind."""
    async with site.sdk("globex", client_id="globex/office", durable=True) as office:
        await office.subscribe("exists n")
    for user in ("acme", "globex"):
        member = await site.mqtt(user, "worker")
        await member.subscribe(TopicRequest(GROUP, 1))
        member.send(DisconnectPacket())
        await member.ended()
    hub = await site.mqtt("boss", "hub")
    payloads = {f"site/{one['n']}": json.dumps(one).encode() for one in READINGS} | {"batch": BATCH}
    for topic, payload in payloads.items():
        hub.send(PublishPacket(topic, payload, qos=1, retain=True, packet_id=1))
        await hub.get(PubackPacket)
    await Device.close_all()


async def visible(site):
    """Return each value that each user can get from the stored past and the retained messages."""
    found = set()
    for user in ("boss", "acme", "globex"):
        async with deadline(), site.sdk(user) as client:
            past = await client.subscribe("true", since="1h", before="now", partial=True)
            retained = await (await client.subscribe("true", initial="valid")).caught_up()
            for source, notifications in (("past", [one async for one in past]), ("retained", retained)):
                for one in notifications:
                    found |= {(user, source, one.attributes["topic"], *item) for item in one.attributes.items()}
                    found |= {(user, source, one.attributes["topic"], "content", one.content)} if one.content else set()
    return found


async def queued(site):
    """Return the readings that wait for the durable session, and for the two members of the group."""
    async with site.sdk("globex", client_id="globex/office", durable=True) as office:
        of_office = [one.attributes["n"] for one in await take(await office.subscribe("exists n"), 2)]
    members = {user: await site.mqtt(user, "worker") for user in ("acme", "globex")}
    async with site.sdk("boss") as boss:
        await boss.publish_many({"topic": "site/end", "customer": user, "n": -1} for user in members)
    of_members = {user: [] for user in members}
    for user, member in members.items():
        while (number := json.loads((await member.message())[1])["n"]) >= 0:
            of_members[user].append(number)
    await Device.close_all()
    return of_office, of_members


def test_nobody_sees_more_and_nothing_is_deleted(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)  # in the checkout, the baseline would import today's source
    monkeypatch.delenv("PYTHONPATH", raising=False)
    (tmp_path / "baseline").mkdir()
    baseline, site = install_release(BASELINE, tmp_path / "baseline", "broker"), Site(tmp_path)
    try:
        with monkeypatch.context() as earlier:
            earlier.setattr(processes, "COMMAND", [str(baseline / "bin/kittiwake")])
            site.up.start()
        asyncio.run(fill(site))
        before = asyncio.run(visible(site))
        wait_for(lambda: site.public_values("flat-7", "door_code") == [4711], "the baseline shows every number")
        assert site.up.stop(signal.SIGTERM) == 0

        site.up.start()
        after = asyncio.run(visible(site))
        wait_for(lambda: site.public_values("roof", "no2") == [45], "the map has lost its history")
        assert not site.public_values("flat-7", "door_code")
        of_office, of_members = asyncio.run(queued(site))
    finally:
        site.up.kill_everything()

    assert after <= before
    assert {one for one in before if one[0] == "boss"} <= after
    assert ("acme", "past", "batch", "0.customer", "globex") in before - after
    assert ("acme", "retained", "batch", "0.customer", "globex") in before
    assert [one for one in after if one[0] == "acme" and one[2] == "batch"] == []
    assert of_office == [1, 2]
    assert sorted(of_members["acme"] + of_members["globex"]) == [0, 1, 2]
    assert (0 in of_members["acme"], 1 in of_members["globex"]) == (True, True)
