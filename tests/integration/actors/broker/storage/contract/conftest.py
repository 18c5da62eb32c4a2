"""Fixtures that run a test against both stores, and that make a store fail."""

import contextlib
import os
import shutil
import tempfile
from functools import partial
from pathlib import Path

import psycopg
import pytest

from actors.broker.runtime import shell
from actors.broker.storage import waiting
from cluster.config import ClientPort, Config, StoreSettings
from tests.integration.actors.broker.storage.contract.proxy import Proxy
from tests.support.brokers.shells import PATIENT
from tests.support.disks import filled, tmpfs

STORES = ["sqlite", "postgres"]


def configured(directory, url=None):
    store = StoreSettings(url)
    return Config(client_port=ClientPort(port=0), data_directory=str(directory), timing=PATIENT, store=store)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    for module in (waiting, shell):
        monkeypatch.setattr(module, "RETRY_S", 0.01, raising=module is waiting)


@pytest.fixture(params=STORES)
def config(request, tmp_path):
    """The configuration of a cluster with an empty store of each kind."""
    return configured(tmp_path, request.getfixturevalue("store_url") if request.param == "postgres" else None)


@pytest.fixture
def proxy(store_url):
    with contextlib.closing(Proxy(store_url)) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy, tmp_path):
    """The configuration of a cluster that reaches an empty PostgreSQL database through `proxy`."""
    return configured(tmp_path, proxy.url)


class SmallDisk:
    """A small file system that holds the store of `config`."""

    def __init__(self, path, config):
        self.full = partial(filled, path)
        self.config = config


@pytest.fixture(params=STORES)
def small_disk(request, tmp_path):
    """An empty store of each kind on a tmpfs. For PostgreSQL, the tmpfs holds the tables but not the log."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as undo:
        undo.enter_context(tmpfs(folder, 8))
        if request.param == "sqlite":
            yield SmallDisk(Path(folder), configured(folder))
            return
        url, tables = request.getfixturevalue("store_url"), Path(folder, "tables")
        tables.mkdir(0o700)
        if os.geteuid() == 0:
            shutil.chown(tables, "postgres")
        server = request.getfixturevalue("postgres_server").url("postgres")
        execute = undo.enter_context(psycopg.connect(server, autocommit=True)).execute
        database = url.rpartition("/")[2]
        execute(f"CREATE TABLESPACE small LOCATION '{tables}'")
        undo.callback(execute, "DROP TABLESPACE small")
        undo.callback(execute, f"DROP DATABASE {database} WITH (FORCE)")
        execute(f"ALTER DATABASE {database} SET default_tablespace = small")
        yield SmallDisk(Path(folder), configured(tmp_path, url))
