"""Fixtures for the matched output of a cluster with a store."""

import contextlib
import uuid

import psycopg
import pytest

from actors.broker.storage import output_writer, store_output
from actors.broker.storage.store_output import StoreOutput
from cluster.config import Config, OutputSettings, StoreSettings
from cluster.output.disk import LocalDisk
from cluster.output.errors import ObjectStorageError
from cluster.output.s3 import S3Disk
from tests.integration.actors.broker.storage.contract.conftest import proxy, quick_retries  # noqa: F401
from tests.support.output.disks import Disk, _Node


class Bucket(Disk, S3Disk):
    """Simulated object storage. Every request fails while `is_down` is set."""

    root = "city/matched"
    is_down = False

    def _reach(self):
        if self.is_down:
            raise ObjectStorageError("s3://city: connection refused")

    def step(self, *arguments):
        self._reach()
        super().step(*arguments)

    def upload(self, path, data):
        self.step("upload", path)
        self.files[path] = _Node(bytearray(data))

    def read(self, path):
        self._reach()
        return super().read(path)

    def names(self, folder):
        self._reach()
        inside = f"{folder}/" if folder else ""
        return sorted({path[len(inside) :].split("/")[0] for path in list(self.files) if path.startswith(inside)})

    def versions(self, folder):
        self._reach()
        return {path: (len(node.data), 0) for path, node in self.files.items() if path.startswith(f"{folder}/")}


@contextlib.contextmanager
def commits_delayed(url, cluster):
    """Make the output's writes hang while its reads succeed, as on a primary without its synchronous standby."""
    with psycopg.connect(url) as database:
        tables = ", ".join(f'"kittiwake_{cluster}".{name}' for name in ("owners", "output_logs"))
        database.execute(f"LOCK TABLE {tables} IN EXCLUSIVE MODE")
        yield database


@pytest.fixture(autouse=True)
def quick_steps(monkeypatch):
    monkeypatch.setattr(output_writer, "STEP_S", 0.02)
    monkeypatch.setattr(output_writer, "FULL_S", 0.02)
    monkeypatch.setattr(store_output, "ADOPT_S", 0.05)
    monkeypatch.setattr(store_output, "CONFIRM_S", 0.0)


@pytest.fixture
def bucket(monkeypatch):
    """The storage behind every `s3://` URI."""
    bucket = Bucket()
    monkeypatch.setattr("actors.broker.storage.output_storage.open_disk", lambda _: bucket)
    monkeypatch.setattr("actors.services.web.output._listings", {})
    return bucket


@pytest.fixture
def machine(store_url, bucket, tmp_path):
    """A function that opens the output as another process would, with its own connections and an empty local disk."""
    with contextlib.ExitStack() as opened:

        def open_output(url=store_url, name="city", **options):
            config = Config(name=name, store=StoreSettings(url), output=OutputSettings(path="s3://city/matched"))
            output = StoreOutput(config, bucket, LocalDisk(tmp_path / uuid.uuid4().hex), **options)
            return opened.enter_context(contextlib.closing(output))

        yield open_output
