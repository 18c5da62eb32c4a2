"""Small helpers that the tests in this folder share."""

import asyncio
import base64
import contextlib
import json
import sys

import aiohttp
import yaml

from cluster.users.secrets import made_secret, stored_secret
from tests.support.brokers.edge import edge_broker
from tests.support.waiting import WAIT_LIMIT_S
from tests.support.web.ngsi import Api, endpoint, ngsi_api


class Command:
    """A `kittiwake` command that prints its address when it is ready."""

    def __init__(self, *arguments):
        self.arguments, self.process = arguments, None

    async def start(self):
        self.process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "actors.cli", *self.arguments, stdout=asyncio.subprocess.PIPE
        )
        address = await asyncio.wait_for(self.process.stdout.readline(), 3 * WAIT_LIMIT_S)
        assert address, f"kittiwake {self.arguments[0]} has exited"
        return address.decode().strip()

    async def kill(self):
        if self.process is not None and self.process.returncode is None:
            self.process.kill()
            await self.process.communicate()


@contextlib.asynccontextmanager
async def processes(directory):
    """Run `kittiwake edge` and `kittiwake ngsi`, and provide both commands and an Api."""
    config = directory / "cluster.yaml"
    free = {"port": 0}
    sections = {"client_port": free, "mqtt": free, "ngsi": free, "metrics": {"enabled": False}}
    config.write_text(json.dumps({"data_directory": "data", **sections}))
    broker = Command("edge", str(config))
    server = Command("ngsi", "--config", str(config), "--allow", "http://127.0.0.1:*")
    try:
        await broker.start()
        async with aiohttp.ClientSession() as session:
            yield broker, server, Api(session, await server.start())
    finally:
        await server.kill()
        await broker.kill()


ROLES = {
    "operator": {"publish": "all", "receive": "all"},
    "sensor": {"set": {"owner": "{user}"}, "publish": 'type == "Room"'},
    "district": {"receive": "district == 3"},
    "slow": {"publish": "all", "receive": "all", "limits": {"publications_per_s": 1}},
}
USERS = {"maria": "operator", "s1": "sensor", "s2": "sensor", "three": "district", "slow": "slow"}
SECRET = made_secret(bytes(range(20)))


def login(user, secret=SECRET):
    return {"Authorization": "Basic " + base64.b64encode(f"{user}:{secret}".encode()).decode()}


def write_users(directory, roles):
    users = {name: {"role": role, "secrets": [str(stored_secret(SECRET))]} for name, role in USERS.items()}
    path = directory / "users.yaml"
    path.write_text(yaml.safe_dump({"roles": roles, "users": users}))
    path.chmod(0o600)


def with_users(test):
    async def run(directory):
        write_users(directory, ROLES)
        async with edge_broker(directory) as broker, endpoint() as hook, ngsi_api(broker.config) as api:
            await test(api, hook, directory)

    def test_in_a_folder(tmp_path):  # not a lambda, which a pytest mark would take for its argument
        asyncio.run(run(tmp_path))

    return test_in_a_folder
