"""Keeps the key with which the NGSI server encrypts its subscriptions: in the data directory, or in the store."""

import asyncio
import secrets
from pathlib import Path

from actors.broker.storage.damage import read_checked
from actors.broker.storage.shared_store import open_store
from actors.broker.storage.users_file import locked
from cluster.config import Config
from cluster.errors import ConfigError
from cluster.helpers.files import exists, replace_file

NGSI_KEY = "ngsi.key"
"""The name of both the file and the store's document."""


async def ngsi_key(config: Config) -> bytes:
    """Return the cluster's secret key, which the first call creates. Raises KittiwakeError."""
    new, path = secrets.token_hex(32).encode(), config.directory / NGSI_KEY
    if config.store.url is not None:
        return await asyncio.to_thread(_stored_key, config, new)
    try:
        async with locked(path):
            while not (key := read_checked(path)):
                replace_file(path, new, keeps_owner=True)
        return key.strip()
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from error


def _stored_key(config: Config, new: bytes) -> bytes:
    with open_store(config) as store:
        return store.documents.setdefault(NGSI_KEY, new)


def import_ngsi_key(_: Path, config: Config) -> list[str]:
    """Copy the key to the store, for `kittiwake store import`."""
    path = config.directory / NGSI_KEY
    if not exists(path):
        return []
    with open_store(config) as store:
        store.documents.put(NGSI_KEY, path.read_bytes().strip())
    return ["the key of the NGSI subscriptions"]
