"""Differential test: a real Mosquitto and the imported configuration give each client the same access.

Each seed generates an ACL file and a table of (user, client id, topic). On both brokers, every client subscribes to all
topics and publishes to each of them, and an unrestricted observer does the same.
"""

import asyncio
import contextlib
import getpass
import itertools
import random
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.msgpack import encode as packed

from actors.tools.mosquitto.acl import parse_acl
from actors.tools.mosquitto.conversion import convert
from actors.tools.mosquitto.source import Line, Report
from actors.tools.mosquitto.topic_filters import DEPTH, role_filter
from cluster.mqtt.packets import PubackPacket, PublishPacket
from cluster.mqtt.reasons import Reason
from cluster.mqtt.topics import topic_matches
from cluster.users.document import Role
from cluster.users.permission import Permission
from tests.support.brokers.listeners import free_ports, serving
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.selection import seeds

MOSQUITTO = shutil.which("mosquitto") or shutil.which("mosquitto", path="/usr/sbin")
WORDS = ["a", "b", "a b", "c_", "cx", "", "{user}"]
CLIENTS = [("ana", "c_"), ("ana", "b"), ("a b", "a"), ("a/b", "%"), ("a+", "cx"), (None, "ana")]
"""(user, client id). Mosquitto lets one client id take over another user's, so the ids differ."""
END = "$end"

Access = set[tuple[str, str, str]]
"""The allowed (`publish` or `receive`, client id, topic)."""


def random_rule(rng: random.Random, keyword: str) -> str:
    words = [*WORDS[: rng.choice((2, 7))], "+", "+", *(["%u", "%c", "c%c"] if keyword == "pattern" else [])]
    levels = rng.choices(words, k=rng.randint(0, 3))
    if rng.random() < 0.1:
        levels.insert(0, "$x")
    topic = "/".join([*levels, "#"] if rng.random() < 0.6 or not any(levels) else levels)
    return f"{keyword} {rng.choice(('read', 'write', 'readwrite', 'readwrite', 'deny'))} {topic}"


def random_topics(rng: random.Random, rules: list[str], count: int, depth: int) -> list[str]:
    """Return topics that match a rule, or nearly do."""
    topics = set()
    for rule in rng.choices(rules, k=count):
        user, client = rng.choice(CLIENTS)
        text = rule.split(" ", 2)[2].replace("%u", (user or "a").replace("+", "")).replace("%c", client)
        text = text.replace("#", "/".join("+" * rng.randint(1, depth - 2))) if rng.random() < 0.8 else text.rstrip("/#")
        levels = [rng.choice(WORDS) if level == "+" else level for level in text.split("/")]
        if rng.random() < 0.3:
            levels.insert(rng.randint(0, len(levels)), rng.choice(WORDS))
        topics.add("/".join(levels[:depth]) or "$x")
    return sorted(topics)


@contextlib.asynccontextmanager
async def mosquitto(conf: Path) -> AsyncIterator[None]:
    process = await asyncio.create_subprocess_exec(str(MOSQUITTO), "-c", conf, stderr=subprocess.PIPE)
    assert process.stderr is not None
    try:
        while b" running" not in (line := await process.stderr.readline()):
            assert line, "Mosquitto has not started"
        yield
    finally:
        await Device.close_all()
        process.terminate()
        await process.communicate()


async def access_at(port: int, open_port: int, topics: list[str]) -> Access:
    observer = await Device().connect(open_port, "observer")
    devices = {}
    for user, client in CLIENTS:
        devices[client] = await Device().connect(port, client, username=user, password=user and f"{user}!".encode())
        assert devices[client].answer.reason == Reason.SUCCESS
    for device in (observer, *devices.values()):
        await device.subscribe("#", "$x/#", END)

    async def publish(device: Device, name: str, sent: list[str]) -> None:
        for topic in sent:
            device.send(PublishPacket(topic, name.encode(), qos=1, packet_id=1))
            await device.get(PubackPacket)

    async def received(device: Device) -> AsyncIterator[tuple[str, str]]:
        while (packet := await device.get(PublishPacket)).topic != END:
            if packet.qos:
                device.send(PubackPacket(packet.packet_id))
            yield packet.topic, packet.payload.decode()

    await asyncio.gather(*(publish(device, client, topics) for client, device in devices.items()))
    await publish(observer, "observer", [*topics, END])
    access = {("publish", sender, topic) async for topic, sender in received(observer) if sender != "observer"}
    for client, device in devices.items():
        access |= {("receive", client, topic) async for topic, sender in received(device) if sender == "observer"}
    return access


@pytest.mark.slow(after=1)
@pytest.mark.full
@pytest.mark.skipif(MOSQUITTO is None, reason="mosquitto (Debian) is not installed")
@pytest.mark.parametrize("seed", seeds(3, 60))
@conversation
async def test_both_brokers_allow_the_same(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    users = sorted({user for user, _ in CLIENTS if user})
    lines = []
    for user in (None, *users):
        lines += [f"user {user}"] * bool(user) + [f"topic read {END}"]
        lines += [random_rule(rng, "topic") for _ in range(rng.randint(0, 4))] + [random_rule(rng, "pattern")]
    (tmp_path / "acl").write_text("\n".join(lines) + "\n")
    (tmp_path / "passwd").touch()
    for user, kind in zip(users, itertools.cycle(("sha512", "sha512-pbkdf2"))):
        subprocess.run(["mosquitto_passwd", "-H", kind, "-b", tmp_path / "passwd", user, f"{user}!"], check=True)
    port, open_port = free_ports(2)
    (tmp_path / "mosquitto.conf").write_text(
        f"per_listener_settings true\nuser {getpass.getuser()}\nconnection_messages false\n"
        "log_type information\nlog_type error\n"
        f"listener {port} 127.0.0.1\nallow_anonymous true\npassword_file {tmp_path}/passwd\nacl_file {tmp_path}/acl\n"
        f"listener {open_port} 127.0.0.1\nallow_anonymous true\n"
    )
    topics = random_topics(rng, [line for line in lines if not line.startswith("user") and END not in line], 40, DEPTH)
    async with mosquitto(tmp_path / "mosquitto.conf"):
        expected = await access_at(port, open_port, topics)
    result = convert(tmp_path / "mosquitto.conf")
    assert result.report.of("not converted") == []
    async with serving(result.config.mqtt, result.users):
        assert await access_at(port, open_port, topics) == expected
    assert 0 < len(expected) < 2 * len(CLIENTS) * len(topics)


def mosquitto_allows(rules: list[str], user: str, client: str, topic: str) -> bool:
    """A model of Mosquitto's check for reading, for cases that are too many for the real broker."""
    for keyword, wanted in itertools.product(("topic", "pattern"), ("deny", "read")):
        for kind, access, text in (rule.split(" ", 2) for rule in rules):
            text = text.replace("%u", user).replace("%c", client) if kind == "pattern" else text
            if kind == keyword and wanted in access and topic_matches(text, topic):
                return wanted == "read"
    return False


@pytest.mark.full
@pytest.mark.parametrize("conjunctions", [128, 4])
def test_deep_topics_odd_client_ids_and_small_filters_never_get_more(conjunctions: int) -> None:
    for seed in range(100):
        rng = random.Random(seed)
        rules = [random_rule(rng, rng.choice(("topic", "pattern"))) for _ in range(6)]
        acl = parse_acl([Line(Path(), 1, text) for text in ("user ana", *rules)], report := Report())
        role = Role(receive=role_filter(acl.grants("ana", "read"), conjunctions, report))
        is_exact = not report.of("changed") and not report.of("not converted")
        topics = random_topics(rng, rules, 30, DEPTH + 4)
        for client in ("b", "c_", "a/b"):
            permission = Permission("ana", "r", role, client)
            for topic in topics:
                found, expected = (
                    permission.admits(packed({"topic": topic})),
                    mosquitto_allows(rules, "ana", client, topic),
                )
                if "/" not in client and (is_exact or (conjunctions == 128 and topic.count("/") < DEPTH)):
                    assert found == expected, (rules, client, topic)
                assert found <= expected, (rules, client, topic)
