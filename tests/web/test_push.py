"""Alarms on the phone, from a real broker to a stand-in push service."""

import asyncio
import base64
import contextlib
import json
import time
from types import SimpleNamespace

import aiohttp
import http_ece
import jwt
import pytest
from aiohttp import web
from click.testing import CliRunner
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from playwright.async_api import async_playwright, expect
from yarl import URL

from actors.services.sinks.consumer import UndeliverableError
from actors.services.web import zones
from actors.services.web.child import web_child
from actors.services.web.console.alarms.records import RecordStore
from actors.services.web.listening import check_files
from actors.services.web.push import listing, outbox, protocol, runner, services
from actors.services.web.site import Site
from actors.tools.commands import sink as sink_commands
from cluster import connect
from cluster.config import Config
from cluster.config.web import WebPush, WebSettings
from cluster.coordinator import sinks
from cluster.errors import ConfigError, KittiwakeError, RejectedError
from cluster.health import verdict as health
from cluster.users.secrets import stored_secret
from tests.support.brokers.edge import edge_broker
from tests.support.sinks import FAST_RETRY_S, Receiver
from tests.support.waiting import deadline, until
from tests.support.web import push
from tests.support.web.browser import CHROMIUM, FLAGS, WAIT_LIMIT_MS, accessibility_findings, served
from tests.support.web.push import SUBSCRIBE, PushService, address_at, push_settings, register
from tests.web.fleet_site import WARM, Fleet, fleet_of, set_users, truck
from tests.web.support import log_in

full, slow = pytest.mark.full, pytest.mark.slow
NEAR = {"lat": 48, "lon": 11.97, "metres": 2000}
"""A circle that contains acme-1, but not acme-2."""


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(runner, "TICK_S", 0.05)
    monkeypatch.setattr(outbox, "RETRY_S", FAST_RETRY_S)


@contextlib.asynccontextmanager
async def pushing(folder, service=None, **settings):
    async with (
        contextlib.nullcontext(service) if service else PushService() as service,
        fleet_of(folder, {"folding": {"grace_ms": 10}}, push=push_settings(service), **settings) as fleet,
    ):
        await fleet.boss.define("warm", WARM)
        await row_when(fleet, lambda row: "phones" in row)
        yield fleet, service


async def add(fleet, service, name, user=None, **choice):
    assert await register(await fleet.visitor(user), service, name, user, **choice) == 200


async def row_when(fleet, holds):
    async with deadline():
        while not holds(row := (await fleet.broker.admin.sinks())["sinks"]["web.push"]):
            await asyncio.sleep(0.02)
    return row


async def screens_become(service, **expected):
    with contextlib.suppress(TimeoutError):
        await until(lambda: {name: service.shown(name) for name in expected} == expected)
    assert {name: service.shown(name) for name in expected} == expected


def decoded(text):
    return base64.urlsafe_b64decode(text + "==")


def test_encryption_reproduces_the_example_of_rfc_8291():
    public = "BCVxsr7N_eNgVRqvHtD0zTZsEc6-VV-JvLexhqUzORcxaOzi6-AYWXvTBHm4bjyPjs7Vd8pZGH6SRpkNtoIAiw4"
    key = ec.derive_private_key(int.from_bytes(decoded("yfWPiYE-n46HLnH0KqZOF1fJJU3MYrct3AELtAQ-oRw")), ec.SECP256R1())
    address, salt = protocol.PushAddress("", public, "BTBZMqHH6r4Tts7J_aSIgg"), decoded("DGv6ra1nlYgDCS1FRnbzlw")
    assert protocol.encrypt(b"When I grow up, I want to be a watermelon", address, key, salt) == decoded(
        "DGv6ra1nlYgDCS1FRnbzlwAAEABBBP4z9KsN6nGRTbVYI_c7VJSPQTBtkgcy27mlmlMoZIIgDll6e3vCYLocInmYWAmS6TlzAC8wEqKK6PBru3"
        "jl7A_yl95bQpu6cVPTpK4Mqgkf1CXztLVBSt2Ks3oZwbuwXPXLWyouBWLVWGNWQexSgSxsj_Qulcy4a-fN"
    )


@pytest.mark.parametrize("size", [0, 1, 3993, 4079, 4080, 9000])
def test_another_implementation_decrypts_messages_of_any_size(size):
    public = push.KEY.public_key().public_bytes(Encoding.X962, PublicFormat.UncompressedPoint)
    address = protocol.PushAddress("", *(base64.urlsafe_b64encode(one).decode() for one in (public, push.AUTH)))
    body = protocol.encrypt(b"x" * size, address, ec.generate_private_key(ec.SECP256R1()), bytes(16))
    assert http_ece.decrypt(body, private_key=push.KEY, auth_secret=push.AUTH) == b"x" * size


def test_the_default_list_has_the_browsers_services_and_no_lookalikes():
    """`check` only parses the URL, and connects to nothing."""
    check = protocol.PushSender(WebPush(contact="mailto:air@city.example"), b"secret").check
    for url in ("https://jmt17.google.com/fcm/send/a:b", "https://wns2-am3p.notify.windows.com/w/?token=a%2bb%2f%3d"):
        assert str(check(protocol.PushAddress(url, "", ""))) == url
    for host in ("[::1%.push.apple.com]", "[::1%25a.push.apple.com]", "web.push.apple.com.example"):
        with pytest.raises(UndeliverableError):
            check(protocol.PushAddress(f"https://{host}/a", "", ""))


@pytest.mark.parametrize("contact", ["air@city.example", "mailto:air@localhost", "mailto:<air@city.example>"])
def test_a_contact_that_apple_would_refuse_is_an_error(contact):
    with pytest.raises(ConfigError, match="mailto:NAME@DOMAIN"):
        check_files(Config(web=WebSettings(push=WebPush(contact=contact))))


@full
async def test_a_replaced_secret_cuts_off_its_phones_with_a_last_message(tmp_path):
    old, new = (str(stored_secret(one)) for one in ("emca", "new"))
    async with pushing(tmp_path) as (fleet, service):
        set_users(tmp_path, acme={"secrets": [old, new]})
        for name in ("idle", "waiting", "renewed"):
            await add(fleet, service, name, "acme", station="other" if name == "idle" else None)
        service.statuses["waiting"] = 503
        await fleet.boss.publish(truck("acme-1", 9))
        await screens_become(service, renewed=["warm: acme-1"])
        await (http := await fleet.visitor()).post("/login", json={"user": "acme", "password": "new"})
        assert await register(http, service, "renewed", "acme") == 200
        set_users(tmp_path, acme={"secrets": [new]})
        await row_when(fleet, lambda row: (row["phones"], row["waiting_messages"]) == (2, 0))
        service.statuses.clear()
        await fleet.boss.publish(truck("acme-1", 4))
        await row_when(fleet, lambda row: row["phones"] == 1)
        last = ["Notifications have stopped. Log in again to get alarms."]
        await screens_become(service, idle=last, waiting=last, renewed=["warm: acme-1 ended"])


@full
async def test_phones_get_their_choice_and_the_end_follows_the_start_across_a_restart(tmp_path):
    async with PushService() as service:
        async with pushing(tmp_path, service) as (fleet, _):
            key = (await (await (await fleet.visitor()).get("/push")).json())["key"]
            choices = {"all": {}, "late": {}, "one": {"station": "acme-2"}, "near": {"circle": NEAR, "language": "es"}}
            for name, choice in choices.items():
                await add(fleet, service, name, "acme", **choice)
            service.statuses["late"] = 503
            await fleet.boss.publish_many([truck("bolt-1", 9), truck("acme-1", 9.5), truck("acme-2", 9, x="x" * 9000)])
            both = ["warm: acme-1", "warm: acme-2"]
            await screens_become(service, all=both, one=both[1:], near=both[:1])
            assert service.messages["near"][0]["body"] == "temp 9.5"
            await row_when(fleet, lambda row: row["waiting_messages"] == 2)
        service.statuses.clear()
        async with pushing(tmp_path, service) as (fleet, _):
            await screens_become(service, late=both)
            await fleet.boss.publish(truck("acme-1", 4, lat=10))
            await fleet.boss.retire(truck="acme-2")
            both = [f"{one} ended" for one in both]
            await screens_become(service, all=both, one=both[1:], near=both[:1])
            assert service.messages["near"][-1]["body"] == "El aviso ha terminado."
            async with deadline():
                while await RecordStore(fleet.broker.config).load("pushed", bytes):
                    await asyncio.sleep(0.02)
            retained = await (await fleet.boss.subscribe("exists record", initial="valid")).caught_up()
    async with edge_broker(tmp_path) as broker:
        assert list((await broker.admin.end_sink_sessions([]))["ended"]) == [sinks.PUSH_CLIENT_ID]
    token = service.requests[-1].headers["Authorization"].removeprefix("vapid t=").removesuffix(f", k={key}")
    public = ec.EllipticCurvePublicKey.from_encoded_point(ec.SECP256R1(), decoded(key))
    claims = jwt.decode(token, jwt.Key.load(public, "ES256"), audience=f"http://127.0.0.1:{service.port}")
    assert (claims["sub"], retained) == ("mailto:air@city.example", [])


@full
@pytest.mark.parametrize(
    ("listed", "shown"), [(None, ["any", "quiet: city-1", "warm: city-1"]), (["any"], ["any: city"])]
)
async def test_the_public_gets_what_the_tab_shows(tmp_path, listed, shown):
    async with pushing(tmp_path, conditions=listed) as (fleet, service):
        await fleet.boss.define("any", "temp is number then when temp > 8 per customer")
        await fleet.boss.define("quiet", "exists truck", silent=0.1, per="customer, truck")
        await fleet.boss.define("top", "temp is number then top 1 by temp desc within 1h latest truck per customer")
        await add(fleet, service, "public")
        await add(fleet, service, "far", circle=NEAR | {"lat": 0})
        imitation = {"customer": "city", "condition": "fake", "what": "entered", "at": 1, "since": 1}
        await fleet.boss.publish_many([imitation, truck("acme-1", 9), truck("city-1", 9)])
        await screens_become(service, public=shown, far=shown[:1])


@full
async def test_waiting_messages_obey_changed_users_and_an_outage_is_a_fault(tmp_path, monkeypatch):
    monkeypatch.setattr(health, "STALL_S", 0.1)
    async with pushing(tmp_path) as (fleet, service):
        for user in ("acme", "bolt", "portal"):
            await add(fleet, service, user, user)
            service.statuses[user] = 503
        await fleet.boss.publish_many(truck(name, 9) for name in ("acme-1", "acme-2", "bolt-1", "city-1"))
        await row_when(fleet, lambda row: row["waiting_messages"] == 4 and row["stalled_s"] > 0.1)
        faults = health.faults_in(await fleet.broker.admin.status())
        assert ("web.push", "stalled") in [(one.name, one.cause) for one in faults]
        narrow = {"customer": {"receive": 'customer == "{user}" and truck == "acme-2"'}}
        set_users(tmp_path, narrow, portal={"disabled": True}, bolt={"id": "0123456789abcdef"})
        await row_when(fleet, lambda row: row["phones"] == 2)
        service.statuses.clear()
        await row_when(fleet, lambda row: not row["waiting_messages"] and row["state"] == "running")
        await screens_become(service, acme=["warm: acme-2"], bolt=[], portal=[])


@full
async def test_dead_endpoints_are_deleted_and_their_alarms_are_not_inherited(tmp_path):
    async with pushing(tmp_path) as (fleet, service):
        for name in ("404", "410", "good"):
            await add(fleet, service, name, "acme")
        await fleet.boss.publish(truck("acme-1", 9))
        await row_when(fleet, lambda row: row["delivered"] == 3)
        service.statuses |= {"404": 404, "410": 410}
        await fleet.boss.publish(truck("acme-2", 9))
        await row_when(fleet, lambda row: row["phones"] == 1)
        await add(fleet, service, "new", "acme")
        await fleet.boss.publish(truck("acme-1", 4))
        row = await row_when(fleet, lambda row: row["delivered"] >= 5 and not row["waiting_messages"])
        await screens_become(service, good=["warm: acme-1 ended", "warm: acme-2"], new=[])
        assert not row["dropped"]


@full
async def test_a_muted_alarm_is_sent_when_the_mute_ends(tmp_path):
    async with pushing(tmp_path) as (fleet, service):
        await add(fleet, service, "a", "acme")
        mute = await fleet.broker.admin.mute("warm", until_s=time.time() + 3600)
        await fleet.boss.publish_many([truck("acme-1", 9), truck("acme-2", 9), truck("acme-2", 4)])
        row = await row_when(fleet, lambda row: row["skipped"] == 3)
        assert (row["held"], service.shown("a")) == (1, [])
        await fleet.broker.admin.unmute(mute.id)
        await screens_become(service, a=["warm: acme-1"])


@pytest.fixture
def minute(monkeypatch):
    """Return an event that ends the allowances, and the list of the waits for it."""
    waits, sleep, ended = [], asyncio.sleep, asyncio.Event()

    async def sleep_or_wait(delay_s, *more):
        if delay_s < 1e5:
            return await sleep(delay_s, *more)
        waits.append(delay_s)
        return await ended.wait()

    monkeypatch.setattr(outbox, "BURST_S", 1e6)
    monkeypatch.setattr(asyncio, "sleep", sleep_or_wait)
    return ended, waits


async def define_severities(fleet):
    for name, severity in (("door", "info"), ("fire", "critical")):
        await fleet.boss.define(name, WARM.replace("temp", name).replace("8", "0"), severity=severity)


async def push_faults(fleet):
    return [one.cause for one in health.faults_in(await fleet.broker.admin.status()) if one.name == "web.push"]


@full
async def test_a_flapping_alarm_hides_no_other(tmp_path, minute):
    ended, _ = minute
    async with pushing(tmp_path) as (fleet, service):
        await define_severities(fleet)
        await add(fleet, service, "a", "acme")
        for n in range(1, 13):
            await fleet.boss.publish(truck("acme-1", 4, door=n % 2))
            await row_when(fleet, lambda row, n=n: row["delivered"] == n or (n > 3 and row["waiting_messages"]))
        await fleet.boss.publish(truck("acme-2", 4, door=1, fire=1))
        await screens_become(service, a=["door: acme-1", "door: acme-2", "fire: acme-2"])
        assert len(service.messages["a"]) == 5
        ended.set()
        await screens_become(service, a=["door: acme-1 ended", "door: acme-2", "fire: acme-2"])


@full
async def test_the_most_severe_alarms_are_named_first_and_pass_a_flood(tmp_path, minute):
    ended, _ = minute
    async with pushing(tmp_path) as (fleet, service):
        await define_severities(fleet)
        await add(fleet, service, "a", "acme")
        service.statuses["a"] = 503
        await fleet.boss.publish(truck("acme-1", 4, door=1))
        await fleet.boss.publish_many(truck(f"acme-{n}", 9) for n in range(11))
        failures = (await row_when(fleet, lambda row: row["waiting_messages"] == 12))["failures"]
        await row_when(fleet, lambda row: row["failures"] > failures)  # no earlier request is in flight
        service.statuses.clear()
        await row_when(fleet, lambda row: row["delivered"] == 10)
        await fleet.boss.publish(truck("acme-20", 4, fire=1))
        await row_when(fleet, lambda row: row["delivered"] == 11)
        ended.set()
        await row_when(fleet, lambda row: not row["waiting_messages"])
        *named, count = service.messages["a"]
        assert [one["title"][:4] for one in named] == ["warm"] * 10 + ["fire"]
        assert [one[:4] for one in count["body"].split(" · ")] == ["warm", "door"]


@full
async def test_a_change_of_severity_rings_again_without_an_all_clear(tmp_path):
    async with pushing(tmp_path) as (fleet, service):
        await add(fleet, service, "a", "acme")
        await fleet.boss.publish(truck("acme-1", 9))
        messages = service.messages["a"]
        await until(lambda: messages)
        await fleet.boss.define("warm", WARM, replace=True, severity="critical")
        await until(lambda: messages[1:] and not messages[-1]["ended"])
        assert {one["body"] for one in messages} <= {"temp 9", "Its severity has changed."}
        assert messages[-1]["time"] != messages[0]["time"]


@full
async def test_the_end_follows_a_change_of_severity_during_a_mute(tmp_path, monkeypatch):
    monkeypatch.setattr(outbox, "BURST", 100)
    async with pushing(tmp_path) as (fleet, service):
        await add(fleet, service, "a", "acme")
        await fleet.boss.publish(truck("acme-1", 9))
        messages = service.messages["a"]
        await until(lambda: messages)
        await fleet.broker.admin.mute("warm", until_s=time.time() + 3600)
        await fleet.boss.define("warm", WARM, replace=True, severity="critical")
        await row_when(fleet, lambda row: row["held"] and row["delivered"] == 2)
        await fleet.boss.publish(truck("acme-1", 4))
        await until(lambda: messages[2:])
        assert messages[1]["body"] == "Its severity has changed." != messages[2]["body"]
        assert (messages[2]["tag"], messages[2]["ended"]) == (messages[0]["tag"], True)


@full
async def test_failing_phones_are_a_count_and_a_refusing_service_is_a_fault(tmp_path):
    async with pushing(tmp_path) as (fleet, service):
        for name, station in {"stale": None, "down": "city-1", "old": "city-2", "good": "city-2"}.items():
            await add(fleet, service, name, station=station)
        service.statuses |= {"stale": 400, "old": 400, "down": 503}
        for name, dropped in (("city-1", 1), ("city-2", 3)):
            await fleet.boss.publish(truck(name, 9))
            row = await row_when(fleet, lambda row, n=dropped: (row["dropped"], row["waiting_messages"]) == (n, 1))
            assert (await push_faults(fleet), row["state"]) == ([], "running")
        assert row["failing_phones"] == 3
        service.statuses["good"] = 400
        await fleet.boss.publish(truck("city-2", 4))
        await row_when(fleet, lambda row: row["last_loss"])
        assert await push_faults(fleet) == ["lost"]


@full
async def test_stale_phones_are_deleted_by_time_by_command_and_for_a_new_one(tmp_path, monkeypatch):
    monkeypatch.setattr(outbox, "PHONES_MAX", 3)
    monkeypatch.setattr(listing, "PAUSE_S", 0.2)
    async with PushService() as service:
        async with pushing(tmp_path, service) as (fleet, _):
            for name in ("orphan", "stale", "good"):
                await add(fleet, service, name, station="city-1" if name == "stale" else None)
            monkeypatch.setattr(outbox, "UNSEEN_S", 0)
            await add(fleet, service, "new")
            await screens_become(service, orphan=["Notifications have stopped. Open the map to get alarms again."])
            service.statuses["stale"] = 400
            await fleet.boss.publish(truck("city-1", 9))
            async with deadline():
                while not (await listing.list_phones(fleet.broker.config))[0]["failing_since_s"]:
                    await asyncio.sleep(0.05)
        monkeypatch.setattr(outbox, "GIVE_UP_S", 0.01)
        async with pushing(tmp_path, service) as (fleet, _):
            await fleet.boss.publish(truck("city-2", 9))
            await row_when(fleet, lambda row: row["delivered"])
            await fleet.boss.publish(truck("city-1", 4))
            await row_when(fleet, lambda row: row["phones"] == 2)
            *_, good, new = (one["id"] for one in await listing.list_phones(fleet.broker.config))
            with pytest.raises(KittiwakeError, match="no phone 'x'"):
                await listing.delete_phones(fleet.broker.config, [good, "x"])
            monkeypatch.setattr(sink_commands, "chosen_config", lambda _: fleet.broker.config)
            monkeypatch.setattr(sink_commands, "run", lambda work: asyncio.run(work(None)))  # without signal handlers
            result = await asyncio.to_thread(CliRunner().invoke, sink_commands.phones, ["--delete", new])
            assert [line.split()[:3] for line in result.stdout.splitlines()[1:]] == [[good, "-", "127.0.0.1"]]


@full
async def test_a_phone_moves_to_a_new_address_with_its_alarms_and_without_a_session(tmp_path):
    async with pushing(tmp_path) as (fleet, service), Receiver() as other:
        await add(fleet, service, "old", "acme")
        service.statuses["old"] = 503
        await fleet.boss.publish(truck("acme-1", 9))
        await row_when(fleet, lambda row: row["failures"])
        http, old, new = await fleet.visitor(), address_at(service, "old"), address_at(service, "new")
        for former, address, status in (
            (None, new, 400),
            (old | {"auth": "A" * 22}, new, 403),
            (old, address_at(other, "new"), 502),
            (old, new, 200),
            (old, new, 410),
        ):
            assert (await http.patch("/push", json={"address": address, "former": former})).status == status
        await screens_become(service, old=[], new=["warm: acme-1"])
        await fleet.boss.publish(truck("acme-1", 4))
        await screens_become(service, old=[], new=["warm: acme-1 ended"])
        await row_when(fleet, lambda row: (row["phones"], row["failing_phones"], row["waiting_messages"]) == (1, 0, 0))


@full
async def test_a_host_is_paused_when_it_throttles_several_phones(tmp_path, monkeypatch, minute):
    _, waits = minute
    monkeypatch.setattr(services, "PAUSE_S", (1e6, 1e6))
    async with pushing(tmp_path) as (fleet, service):
        for name in "123":
            await add(fleet, service, name, station=f"city-{name}")
            service.statuses[name] = 429
        await fleet.boss.publish(truck("city-1", 9))
        await row_when(fleet, lambda row: row["failures"] > 3)
        for count in (2, 3):
            await fleet.boss.publish(truck(f"city-{count}", 9))
            await until(lambda count=count: len(waits) == count)
        assert {one.target[-1] for one in service.requests[3:]} == {"1", "2"}


async def test_google_gets_no_topic_and_regional_hosts_are_one_service():
    """The HTTP client is replaced, so nothing is looked up or sent."""
    sender, topics = protocol.PushSender(WebPush(contact="mailto:air@city.example"), b"secret"), []

    async def post(url, body, headers):
        topics.append("Topic" in headers)

    sender._sender = SimpleNamespace(post=post)
    for host in ("fcm.googleapis.com", "jmt17.google.com/fcm", "updates.push.services.mozilla.com"):
        await sender.post(protocol.PushAddress(**address_at(SimpleNamespace(url=f"https://{host}"), "a")), {"tag": "a"})
    assert topics == [False, False, True]
    entries = {str(sender.allowed.entry_of(URL(f"https://{one}.notify.windows.com/w"))) for one in "ab"}
    assert entries == {"https://*.notify.windows.com"}


@full
async def test_a_flood_ends_in_a_count(tmp_path, minute):
    ended, waits = minute
    async with pushing(tmp_path) as (fleet, service):
        await add(fleet, service, "a", "acme")
        await fleet.boss.publish_many(truck(f"acme-{n}", 9) for n in range(40))
        await row_when(fleet, lambda row: waits and (row["delivered"], row["waiting_messages"]) == (10, 30))
        await fleet.boss.publish(truck((first := service.messages["a"][0])["station"], 4))
        await row_when(fleet, lambda row: row["waiting_messages"] == 31)
        ended.set()
        await row_when(fleet, lambda row: not row["waiting_messages"])
        (count,) = service.messages["a"][10:]
        assert (count["title"], count["closes"]) == ("31 more alarms, 30 still active", [first["tag"]])


@full
async def test_registrations_are_checked_and_reach_no_other_address(tmp_path, monkeypatch):
    monkeypatch.setattr(outbox, "PHONES_MAX", 4)
    async with pushing(tmp_path) as (fleet, service), Receiver() as other:
        http, good = await fleet.visitor(), address_at(service, "0")
        for url in (other.url, f"{service.url}/../x", f"http://127.0.0.1:{service.port}@127.0.0.1:{other.port}/", ""):
            assert (await http.put("/push", json={"address": good | {"endpoint": url}})).status == 502
        assert (await http.put("/push", json={"address": good | {"p256dh": "B" * 87}})).status == 400
        assert (await register(http, service, "0", "acme"), service.requests) == (403, [])
        for status in (302, 307):
            service.statuses["moved"] = web.Response(status=status, headers={"Location": f"{other.url}/done"})
            assert await register(http, service, "moved") == 502
        assert [await register(http, service, n) for n in range(5)] == [200] * 4 + [429]
        await add(fleet, service, "reserve", "acme")
        assert (await http.delete("/push", json={"address": good | {"auth": "A" * 22}})).status == 403
        assert other.requests == []
    async with pushing(tmp_path / "closed", login="required") as (fleet, service):
        assert await register(await fleet.visitor(), service, "a") == 403


@full
async def test_alarms_go_out_while_the_cluster_has_no_space_for_records(tmp_path, monkeypatch):
    async def refuse(*_):
        raise RejectedError("not kept as valid")

    async with pushing(tmp_path) as (fleet, service):
        await add(fleet, service, "a", "acme")
        with monkeypatch.context() as patch:
            patch.setattr(RecordStore, "_put", refuse)
            await fleet.boss.publish(truck("acme-1", 9))
            await row_when(fleet, lambda row: row["failures"] > 3 and row["stalled_s"] and row["delivered"])
            assert (
                await (await fleet.visitor()).put("/push", json={"address": address_at(service, "b")})
            ).status == 503
        row = await row_when(fleet, lambda row: not row["stalled_s"])
        assert (row["phones"], len(service.messages["a"])) == (1, 1)


@full
async def test_a_second_server_stands_by_and_a_missing_one_is_reported(tmp_path, monkeypatch):
    async with pushing(tmp_path) as (fleet, service):
        await add(fleet, service, "first")
        site = Site(fleet.broker.config, lambda: connect(fleet.broker.url), is_main=True)
        async with served(site) as url, aiohttp.ClientSession(url) as http:
            assert await register(http, service, "second") == 200
        await fleet.boss.publish(truck("city-1", 9))
        await screens_become(service, first=["warm: city-1"], second=["warm: city-1"])
        monkeypatch.setattr(sinks, "SILENT_MS", -1)
        await row_when(fleet, lambda row: row["error"] == "the web server does not report")


@pytest.mark.slow
@full
@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
async def test_a_browser_shows_an_alarm_while_the_map_is_closed(tmp_path):
    async with pushing(tmp_path) as (fleet, service), async_playwright() as playwright:
        context = await playwright.chromium.launch_persistent_context(
            tmp_path / "profile",
            executable_path=CHROMIUM,
            args=FLAGS,
            locale="en-GB",
            viewport={"width": 360, "height": 800},
            permissions=["notifications", "geolocation"],
            geolocation={"latitude": 48.00123, "longitude": 11.97123},
        )
        async with context:
            context.set_default_timeout(WAIT_LIMIT_MS)
            await context.add_init_script(SUBSCRIBE % json.dumps(address_at(service, "a")))
            tools, registrations = await context.new_cdp_session(context.pages[0]), []
            tools.on("ServiceWorker.workerRegistrationUpdated", lambda one: registrations.extend(one["registrations"]))
            await tools.send("ServiceWorker.enable")
            await (page := await context.new_page()).goto(f"{fleet.url}/?alarms")
            await page.get_by_role("button", name="Log in").click()
            await log_in(page, "acme")
            await expect(page.get_by_role("button", name="Log out")).to_be_visible()
            await page.get_by_label("Alarms to notify").select_option("2")
            assert await accessibility_findings(page) == []
            async with page.expect_request(lambda one: one.method == "PUT") as put:
                await page.get_by_role("button", name="Notify me").click()
            assert 0 < abs((await put.value).post_data_json["choice"]["circle"]["lat"] - 48.00123) < 0.00225
            await page.get_by_role("button", name="Send a test").click()
            await until(lambda: len(service.requests) == 2 and registrations)
            errors = await (await context.new_cdp_session(page)).send("Page.getInstallabilityErrors")
            assert errors["installabilityErrors"] == []
            await page.close()

            # Listing the notifications while one is being shown makes Chromium forget it, so wait for the call to end.
            (worker,) = context.service_workers
            await worker.evaluate(
                """() => { const show = registration.showNotification.bind(registration); self.calls = 0;
                registration.showNotification = (...given) => show(...given).then(() => self.calls++); }"""
            )
            target = {"origin": fleet.url, "registrationId": registrations[0]["registrationId"]}
            # The third message is the start again, which arrives late.
            for n, (temp, body) in enumerate([(9, "temp 9"), *[(4, "The alarm has ended.")] * 2]):
                await fleet.boss.publish(truck("acme-1", temp), valid_for=600, key="a")
                await until(lambda n=n: len(service.messages["a"]) > n % 2)
                await tools.send(
                    "ServiceWorker.deliverPushMessage", target | {"data": json.dumps(service.messages["a"][n % 2])}
                )
                async with deadline():
                    while await worker.evaluate("calls") <= n:
                        await asyncio.sleep(0.02)
                shown = "registration.getNotifications().then((all) => all.map((one) => [one.title, one.body]))"
                assert await worker.evaluate(shown) == [["warm: acme-1", body]]
            opened = await worker.evaluate(
                """new Promise(async (resolve) => { clients.openWindow = resolve;
                const [notification] = await registration.getNotifications();
                dispatchEvent(new NotificationEvent("notificationclick", { notification })); })"""
            )
            assert opened == "./?alarms&station=acme-1"
            await (page := await context.new_page()).goto(fleet.url)  # as iOS does
            await expect(page.get_by_role("heading", name="acme-1")).to_be_visible()
            await page.keyboard.press("Escape")
            await page.get_by_role("button", name="Stop").click()
            await row_when(fleet, lambda row: row["phones"] == 0)
            await page.get_by_label("Alarms to notify").select_option("station")
            await page.get_by_label("One device").select_option("acme-1")
            await page.get_by_role("button", name="Notify me").click()
            await expect(page.get_by_text("Notifications are on: acme-1")).to_be_visible()
            await row_when(fleet, lambda row: row["phones"] == 1)
            await page.get_by_role("button", name="Log out").click()
            await row_when(fleet, lambda row: row["phones"] == 0)

            async def log_in_as(user):
                await context.clear_cookies()  # the former session ends without a logout
                await page.goto(f"{fleet.url}/?alarms")
                await page.get_by_role("button", name="Log in").click()
                await log_in(page, user)
                await expect(page.get_by_role("button", name="Log out")).to_be_visible()

            async def replace_subscription(name):
                await worker.evaluate(SUBSCRIBE % json.dumps(address_at(service, name)))
                await worker.evaluate(
                    """new Promise((waitUntil) =>
                    dispatchEvent(Object.assign(new Event("pushsubscriptionchange"), { waitUntil })))"""
                )
                return [one["id"] for one in await listing.list_phones(fleet.broker.config)]

            await expect(page.get_by_role("button", name="Log in")).to_be_visible()
            await log_in_as("acme")
            await page.get_by_role("button", name="Notify me").click()
            await expect(page.get_by_role("button", name="Stop")).to_be_visible()
            await expect(page.locator(".push [aria-live]")).to_be_empty()
            (moved,) = await replace_subscription("b")
            await listing.delete_phones(fleet.broker.config, [moved])
            (registered,) = await replace_subscription("a")
            service.statuses["c"] = 400
            assert await replace_subscription("c") == [registered] != [moved]
            assert ["Notifications have stopped. Open the map to get alarms again.", ""] in await worker.evaluate(shown)
            await log_in_as("bolt")
            await row_when(fleet, lambda row: row["phones"] == 0)
            await expect(page.get_by_role("button", name="Notify me")).to_be_visible()


@contextlib.asynccontextmanager
async def web_process(folder, service, customers, phones):
    """Run the web server as a process, with so many phones for each customer, named like `c00.7`."""
    set_users(folder, **{one: {"role": "customer", "secrets": [str(stored_secret(one[::-1]))]} for one in customers})
    (folder / "web.secret").write_text("latrop")
    settings = {"port": 0, "readings": {"station": "truck"}, "viewers_per_address": 20_000}
    async with (
        edge_broker(folder, web=settings | {"push": push_settings(service)}, conditions={"warm": WARM}) as broker,
        web_child(broker.config, print) as child,
        connect(broker.url, user="boss", password="ssob") as boss,
        contextlib.AsyncExitStack() as stack,
    ):
        fleet = Fleet(broker, child.url.rstrip("/"), boss, stack)
        for user in customers:
            http = await fleet.visitor(user)
            for first in range(0, phones, 50):
                requests = (register(http, service, f"{user}.{n}", user) for n in range(first, first + 50))
                assert set(await asyncio.gather(*requests)) == {200}
        yield fleet, child


@slow
async def test_five_kills_lose_no_alarm_and_send_no_foreign_one(tmp_path):
    customers = [f"c{n:02}" for n in range(20)]
    async with PushService() as service, web_process(tmp_path, service, customers, 50) as (fleet, child):
        for round in range(5):
            await fleet.boss.publish_many(truck(f"{one}-{2 * round + n}", 9) for one in customers for n in range(2))
            await until(lambda round=round: service.shown("c00.0")[2 * round :])
            child.process.kill()
        expected = {f"{one}.{n}": [f"warm: {one}-{k}" for k in range(10)] for one in customers for n in range(50)}
        for name in expected:
            await until(lambda name=name: len(service.shown(name)) >= 10)
        await screens_become(service, **expected)


@slow
async def test_one_alarm_reaches_ten_thousand_phones_while_the_map_answers(tmp_path):
    """With `-s -n0`, this prints the times that the manual gives."""
    async with Receiver() as service, web_process(tmp_path, service, ["acme"], 10_000) as (fleet, child):
        await child.restart()
        await add(fleet, service, "acme.0", "acme")
        service.requests.clear()
        http, begun_s, slowest_s = await fleet.visitor(), time.monotonic(), 0
        await fleet.boss.publish(truck("acme-1", 9))
        while len(service.requests) < 10_000:
            asked_s = time.monotonic()
            assert (await (await http.get("/about")).json())["push"]
            slowest_s = max(slowest_s, time.monotonic() - asked_s)
            await asyncio.sleep(0.02)
        print(f"all phones: {time.monotonic() - begun_s:.1f} s; slowest answer of the map: {1000 * slowest_s:.0f} ms")
        assert len({one.target for one in service.requests}) == 10_000


@full
async def test_a_zone_alarm_names_its_place_but_not_to_the_public(tmp_path, monkeypatch):
    monkeypatch.setattr(zones, "FRESH_S", 0)
    async with pushing(tmp_path) as (fleet, service):
        await fleet.boss.define("away", "exists lat then when not near(lat, lon, 48, 11, 300) per customer, truck")
        await add(fleet, service, "acme", "acme")
        await add(fleet, service, "public")
        await fleet.boss.publish_many([truck("acme-1", 5), truck("city-1", 5)])
        await screens_become(service, acme=["away: acme-1"], public=["away: city-1"])
        assert [service.messages[name][0]["body"] for name in ("acme", "public")] == ["48.01000, 11.97000", "temp 5"]
