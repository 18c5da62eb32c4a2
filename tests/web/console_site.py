"""Serves the web console for an in-memory cluster, or for a real broker with customers and a sink."""

import asyncio
import contextlib
from dataclasses import dataclass
from functools import partial

import aiohttp
import msgspec
import pytest

from actors.broker.clients.service_login import local_client
from actors.broker.edge.broker import SingleProcessBroker
from actors.services.web import users
from actors.services.web.console import routes, sinks, watch
from actors.services.web.console.key import new_key
from actors.services.web.site import Site
from cluster.client import connect
from cluster.config import Config, config_from
from cluster.output.disk import LocalDisk
from cluster.output.rows import Row
from cluster.testing import LocalCluster
from cluster.users.secrets import stored_secret
from tests.support.brokers.edge import edge_broker
from tests.support.brokers.edge_commands import reporting
from tests.support.output.written_rows import write_rows
from tests.support.waiting import deadline
from tests.support.web.browser import served
from tests.web import fleet_site


@dataclass
class ServedConsole:
    cluster: LocalCluster | SingleProcessBroker
    config: Config
    url: str
    key: str
    http: aiohttp.ClientSession

    async def ask(self, name, /, status=200, token=None, **body):
        headers = {"Authorization": f"Bearer {self.key if token is None else token}"}
        answer = await self.http.post(f"/cluster/{name}", json=body, headers=headers)
        assert answer.status == status, await answer.text()
        return await answer.json()

    async def log_in(self, user):
        return (await self.ask("login", token="", user=user, password=user[::-1]))["token"]

    async def ask_until(self, name, holds, /, token=None, **body):
        """Repeat a request until its answer satisfies the predicate."""
        async with deadline():
            while not holds(answer := await self.ask(name, token=token, **body)):
                await asyncio.sleep(0.02)
        return answer

    def write_output(self):
        """Move the rows that the cluster holds in memory to files, as its exit points would."""
        for slot, held in self.cluster._assembly.matched_disk.slots.items():
            rows = [
                Row(
                    *(0, 1, one.run.publisher, one.run.instance, one.sequence, None, one.run.time_us, one.run.time_us),
                    *(
                        msgspec.msgpack.decode(one.payload),
                        one.subscriptions(),
                        sorted(map(held.names.get, one.clients)),
                    ),
                )
                for one in held.rows
            ]
            write_rows(LocalDisk(self.config.directory / "output"), slot, rows)
            held.rows.clear()

    async def until_clients(self, prefix, count):
        while (await self.cluster.admin.clients(prefix))["total"] != count:
            await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def console_for(broker):
    site = Site(broker.config, lambda **options: connect(broker.url, **options), admin=broker.admin)
    async with served(site) as url, aiohttp.ClientSession(url) as http:
        yield ServedConsole(broker, broker.config, url, new_key(broker.config), http)


@contextlib.asynccontextmanager
async def console_of(folder):
    """Yield a console for a cluster whose clients have a receive window of two notifications and a queue of four."""
    flow = {"receive_window": 2, "queue_messages": 4, "stall_ms": 600_000}
    config = config_from({"data_directory": str(folder), "output": {"path": "output", "all": True}, "flow": flow})
    with pytest.MonkeyPatch.context() as patch:
        for module, name in ((watch, "FRESH_S"), (routes, "SAMPLE_KEPT_S"), (users, "REFUSAL_S")):
            patch.setattr(module, name, 0)
        async with (
            LocalCluster(config=config, users=config.users_file if config.users_file.exists() else None) as cluster,
            served(Site(config, cluster.connect, admin=cluster.admin)) as url,
            aiohttp.ClientSession(url) as http,
        ):
            yield ServedConsole(cluster, config, url, new_key(config), http)


@contextlib.asynccontextmanager
async def fleet_console_of(folder, hook, filter="exists temp", **sections):
    """Yield a console for a real broker with the users of `fleet_site`, and the sink `chat` that posts to `hook`.

    The customer acme may also define conditions, and the user `watcher` is a `subscriber`.
    """
    roles = {"owner": fleet_site.ROLES["customer"] | {"define": "own"}, "subscriber": {"receive": "all"}}
    watcher = {"role": "subscriber", "secrets": [str(stored_secret("rehctaw"))]}
    fleet_site.set_users(folder, roles, acme={"role": "owner"}, watcher=watcher)
    (folder / "web.secret").write_text("latrop")
    sections |= {"sinks": {"chat": {"filter": filter, "webhook": {"url": hook.url}}}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(folder / "state"))
        for module, name in ((watch, "FRESH_S"), (sinks, "LETTERS_KEPT_S"), (users, "REFUSAL_S")):
            patch.setattr(module, name, 0)
        async with (
            edge_broker(folder, web={"readings": {"station": "truck"}}, **sections) as broker,
            reporting(broker),
            served(Site(broker.config, partial(local_client, broker.config), admin=broker.admin)) as url,
            aiohttp.ClientSession(url) as http,
        ):
            yield ServedConsole(broker, broker.config, url, new_key(broker.config), http)
