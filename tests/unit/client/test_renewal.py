"""A client stays logged in: it renews its token, retries after a rejection, and logs failures."""

import asyncio

import pytest

from cluster.client import Client, connection
from cluster.client.core.protocol import LOGIN_RETRIES
from cluster.errors import ConnectionLostError
from cluster.testing import LocalCluster, local_cluster
from cluster.wire import frames
from tests.support.clients.scripted_broker import Behaviour, Broker, run
from tests.support.clients.server import QUICK, greeted
from tests.support.users.tokens import ISSUER, NOW_S, keys, public, token


class Clock:
    """Stands in for the module `time` in a local cluster; it moves only when the test moves it."""

    seconds = NOW_S

    def time_ns(self):
        return self.seconds * 10**9

    monotonic_ns = time_ns


@pytest.mark.full
def test_nothing_is_lost_while_tokens_expire(tmp_path, monkeypatch):
    (tmp_path / "keys").write_text(keys(public("ES", "ES256")))
    users = {
        "roles": {"district": {"receive": "all", "publish": "all"}},
        "users": {"roof": {"role": "district"}},
        "tokens": {"issuer": ISSUER, "audience": "kittiwake", "keys": str(tmp_path / "keys")},
    }
    clock = Clock()
    monkeypatch.setattr(local_cluster, "time", clock)

    async def main():
        asked = asyncio.Queue()

        async def password():
            asked.put_nowait(clock.seconds)
            return token(exp=clock.seconds + 0.2 + 1)

        async with (
            LocalCluster(users=users) as cluster,
            cluster.connect(user="roof") as roof,
            cluster.connect(password=password) as ana,
        ):
            stream = await ana.subscribe("n is number")
            for n in range(3):
                while await asked.get() != clock.seconds:
                    pass
                await ana.publish({"behind": "the new token"})
                clock.seconds += 1
                cluster._ticker.cancel()
                cluster._tick()
                await roof.publish({"n": n})
            assert (ana.reconnections, ana.disconnections) == (0, {})
            assert [(await anext(stream)).attributes["n"] for _ in range(3)] == [0, 1, 2]

    run(main)


def test_a_renewal_that_fails_is_logged_once_and_tried_again(monkeypatch, caplog):
    monkeypatch.setattr(connection, "RENEWAL_S_MIN", 0)
    answers = iter(["first", OSError(), OSError(), "unknown key", "unknown key", "second"])

    def password():
        if isinstance(answer := next(answers), OSError):
            raise answer
        return answer

    async def main():
        broker = Broker(Behaviour(welcome=False))
        task = asyncio.ensure_future(Client([broker.connector], client_id="a", password=password))
        await broker.until(lambda: greeted(broker))
        broker.link.send(frames.Welcome(frames.VERSION, 1, 60_000, 8, 1 << 20, 1 << 20, 9, 99, 9, ends_in_ms=2))
        async with await task:
            for count in (1, 2):
                await broker.until(lambda count=count: len(broker.link.of(frames.RenewToken)) == count)
                broker.link.send(frames.TokenRenewed(2, "wrong"))
            await broker.until(lambda: frames.RenewToken("second") in broker.link.of(frames.RenewToken))
        assert len(broker.links) == 1

    run(main)
    assert caplog.messages == [
        "a: the token was not renewed: the function that gives the password has raised OSError; still trying",
        "a: the token was not renewed: wrong; still trying",
    ]


async def refuse_logins(broker, count):
    broker.behaviour.welcome = False
    links = len(broker.links)
    broker.link.cut()
    for number in range(1, count + 1):
        await broker.until(lambda number=number: len(broker.links) == links + number and greeted(broker))
        broker.behaviour.welcome = number == count
        broker.link.send(frames.Bye("login", "wrong"))


def test_a_client_that_was_logged_in_tries_again_for_a_while():
    async def main():
        broker = Broker()
        async with broker.client(password="secret", **QUICK) as client:
            stream = await client.subscribe()
            for _ in range(2):
                await refuse_logins(broker, LOGIN_RETRIES)
                await client.publish({"n": 1})
            await refuse_logins(broker, LOGIN_RETRIES + 1)
            with pytest.raises(ConnectionLostError) as caught:
                await anext(stream)
            assert caught.value.code == "login"

    run(main)


def test_each_new_reason_for_a_failed_reconnection_is_logged(caplog):
    async def main():
        broker, reasons = Broker(), []

        async def connector(factory):
            if reasons:
                raise OSError(reasons.pop(0))
            return await broker.connector(factory)

        async with Client([connector], client_id="a", **QUICK) as client:
            for _ in range(2):
                reasons += ["refused", "bad certificate"] * 3
                broker.link.cut()
                await client.publish({"n": 1})

    run(main)
    logged = [one for one in caplog.messages if "cannot connect" in one]
    assert logged == [f"a: cannot connect: {reason}; still trying" for reason in ("refused", "bad certificate")] * 2
