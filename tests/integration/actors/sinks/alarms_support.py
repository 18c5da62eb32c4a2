"""A broker whose sink sends the alarms of one condition, and an Alertmanager."""

import asyncio
import contextlib
import json
import time

import aiohttp

from tests.support.brokers.edge import edge_broker
from tests.support.sinks import publish
from tests.support.waiting import deadline

RULE = "temp is number then when temp > 8 per truck"


def broker_for(directory, receiver, filter="exists condition", **settings):
    sinks = {"a": {"filter": filter, "webhook": {"url": receiver.url}, **settings}}
    return edge_broker(directory, sinks=sinks, conditions={"warm": RULE})


async def report(broker, temp, *trucks, **login):
    await publish(broker, [{"truck": one, "temp": temp} for one in trucks], **login)


async def mute(broker, *subject):
    return (await broker.admin.mute(*subject, until_s=time.time() + 3600)).id


def sent(receiver):
    return [(one.attributes.get("key"), one.attributes["what"]) for one in receiver.accepted]


@contextlib.asynccontextmanager
async def alertmanager(directory, port, pager=None, **route):
    """Run a real Alertmanager, which notifies the URL `pager`."""
    receiver = {"name": "pager", "webhook_configs": [{"url": pager}] if pager else []}
    (directory / "am.yaml").write_text(json.dumps({"route": {"receiver": "pager", **route}, "receivers": [receiver]}))
    options = "--config.file=am.yaml", "--storage.path=am", "--cluster.listen-address=", "--log.level=error"
    address = f"--web.listen-address=127.0.0.1:{port}"
    process = await asyncio.create_subprocess_exec("prometheus-alertmanager", *options, address, cwd=directory)
    try:
        await until_alerts(port, lambda _: True)
        yield
    finally:
        process.terminate()  # it then saves what it has notified of
        await process.wait()


async def until_alerts(port, is_expected):
    async with deadline(), aiohttp.ClientSession() as session:
        while True:
            with contextlib.suppress(aiohttp.ClientError):
                async with session.get(f"http://127.0.0.1:{port}/api/v2/alerts") as response:
                    if is_expected([one["labels"] for one in await response.json()]):
                        return
            await asyncio.sleep(0.05)
