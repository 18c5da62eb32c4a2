"""A real broker on the test's own event loop: sockets, files, MQTT and users, without Ray."""

import asyncio
import contextlib
import json

from actors.broker.edge.broker import single_process_broker
from actors.broker.storage import users_file
from cluster.config import config_from
from cluster.users.secrets import stored_secret
from tests.support.waiting import deadline


def edge_config(directory, **sections):
    """Return a configuration with free ports and no metrics. `sections` are written as in the YAML file."""
    defaults = {"client_port": {"port": 0}, "mqtt": {"port": 0}, "metrics": {"enabled": False}}
    merged = {key: value | sections.pop(key, {}) for key, value in defaults.items()}
    return config_from({"data_directory": str(directory), **merged, **sections})


def write_users(directory, **roles):
    """Write a users file with one user per role, as in `ana={"receive": "all"}`. Each user's secret is its name."""
    users = {name: {"role": name, "secrets": [str(stored_secret(name))]} for name in roles}
    users_file.write_users(directory / "users.yaml", json.dumps({"roles": roles, "users": users}))


@contextlib.asynccontextmanager
async def edge_broker(directory, **sections):
    """Run a broker, and enter the block once its conditions run: `async with edge_broker(tmp_path) as broker`."""
    async with single_process_broker(edge_config(directory, **sections)) as broker:
        async with deadline():
            while any(one["state"] == "starting" for one in await broker.admin.conditions()):
                await asyncio.sleep(0.005)
        yield broker
