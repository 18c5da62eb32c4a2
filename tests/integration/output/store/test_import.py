"""A stopped cluster's local output continues in the store and in object storage."""

import random
import shutil
import tarfile

import pytest

from actors.broker.storage.output_import import import_output
from actors.broker.storage.output_lock import join_output
from actors.broker.storage.output_storage import open_storage
from actors.broker.storage.output_writer import seal_output
from cluster.config import Config, OutputSettings, StoreSettings
from cluster.output.adopting import seal_ended
from cluster.output.disk import LocalDisk
from cluster.output.erasures import undelivered
from cluster.output.errors import OutputError
from cluster.output.identity import log_ids
from cluster.output.manifest import Claim
from cluster.output.payloads import original_payload
from cluster.output.reader import log_on
from cluster.output.slot_writer import SlotWriter
from cluster.output.verify import verify
from cluster.output.write_ahead import read_marks
from cluster.wire.content import Content
from tests.support.output.commands import write
from tests.support.output.erasing import erase
from tests.support.output.records import Story, rows_of
from tests.support.output.store import append, seal
from tests.support.releases import DATA_DIRECTORIES, RELEASED


@pytest.fixture
def config(store_url, tmp_path):
    output = OutputSettings(path="s3://city/matched")
    return Config(data_directory=str(tmp_path / "data"), store=StoreSettings(store_url), output=output)


def killed(disk, local):
    """Write a log with sealed and unsealed rows, and return all rows."""
    story = Story(random.Random(1))
    writer = SlotWriter(disk, local, 1, Claim("run", 9))
    append(writer, story)
    seal(writer)
    append(writer, story)
    writer.close()
    return story.written


def files_in(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def table_of(disk):
    log = log_on(disk)
    return [log.read(one).to_pylist() for one in log.segments()]


@pytest.mark.full
@pytest.mark.parametrize(("release", "state"), DATA_DIRECTORIES)
def test_released_output_is_imported_whole(config, bucket, tmp_path, release, state):
    with tarfile.open(RELEASED / release / "data" / f"{state}.tar.gz") as archive:
        archive.extractall(tmp_path)
    before = files_in(config.directory)
    (line,) = import_output(config)
    seal_output(config, 0)
    assert files_in(config.directory) == before
    local = LocalDisk(shutil.copytree(config.directory / "output", tmp_path / "copy"))
    seal_ended(local, local)
    assert table_of(bucket) == table_of(local)
    assert line.startswith(f"{verify(local).rows:,} rows")
    storage = open_storage(config)
    assert read_marks(storage.write_ahead).upto == read_marks(local).upto != {}
    assert not verify(bucket, storage.write_ahead).problems
    storage.close()


def test_write_ahead_files_must_be_imported_if_the_segments_were_already_remote(config, bucket):
    written = killed(bucket, LocalDisk(config.directory / "output"))
    with pytest.raises(OutputError, match="run `kittiwake store import`"):
        join_output(config)
    import_output(config)
    join_output(config)
    seal_output(config, 0)
    assert rows_of(bucket) == written


def test_an_interrupted_import_can_be_repeated(config, bucket):
    local = LocalDisk(config.directory / "elsewhere")
    written = killed(local, local)
    erasure = erase(local, "anna", until_us=0)

    def fail_after_the_manifest():
        bucket.is_down = any("/manifest-" in path for path in bucket.files)

    bucket.before = fail_after_the_manifest
    with pytest.raises(OSError, match="refused"):
        import_output(config)
    bucket.before, bucket.is_down = None, False
    import_output(config)
    seal_output(config, 0)
    assert rows_of(bucket) == written
    assert log_ids(bucket) == log_ids(local) != []
    assert list(undelivered(bucket)) == [erasure]
    with pytest.raises(OutputError, match="already written through this store"):
        import_output(config)


def test_damaged_output_and_an_occupied_destination_are_refused(config, bucket):
    local = LocalDisk(config.directory / "output")
    killed(local, local)
    next(local.root.glob("date=*/*")).write_bytes(b"damaged")
    with pytest.raises(OutputError, match="checksum differs"):
        import_output(config)
    SlotWriter(bucket, bucket, 1, Claim("other", 1))
    with pytest.raises(OutputError, match="already holds another log"):
        import_output(config)


def test_imported_rows_are_sealed_with_their_original_payloads(config, bucket):
    write(config.directory / "output", [(Content(payload=b"21.70"), {"topic": "t"})], keeps=True, seals=False)
    import_output(config)
    seal_output(config, 0)
    assert [original_payload(row["strings"]) for rows in table_of(bucket) for row in rows] == [b"21.70"]
