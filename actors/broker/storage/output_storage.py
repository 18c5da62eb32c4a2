"""Selects where the matched output keeps its write-ahead files: in a local folder, or in the store (PostgreSQL)."""

import time
import zlib
from collections.abc import Collection
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Protocol

from actors.broker.storage.full_disk import probe_space
from actors.broker.storage.waiting import Retry, once
from cluster.config import Config
from cluster.exit_point.marks import WrittenMarks
from cluster.messages import ReadOutput
from cluster.output import adopting, running_lock
from cluster.output.adopting import Adopted, Compacted
from cluster.output.disk import Disk, LocalDisk, ReadableDisk, local_folder, open_disk
from cluster.output.errors import OutputError
from cluster.output.extent import is_local
from cluster.output.manifest import Claim, read_newest, slot_folder
from cluster.output.rebuilding import repair_manifest
from cluster.output.s3 import endpoint_of, with_parameters
from cluster.output.slot_writer import SlotWriter
from cluster.output.tidying import TidySettings
from cluster.output.write_ahead import read_marks

OTHER_OUTPUTS = "other-outputs"
"""The folder in the data directory where `output compact` keeps its locks and working files for other remote logs."""


class OutputStorage(Protocol):
    """The matched output of a whole cluster. All methods block, and raise OutputError, StoreError or OSError."""

    @property
    def disk(self) -> Disk:
        """The location of the Parquet segments and of the manifests that readers use."""

    @property
    def write_ahead(self) -> ReadableDisk:
        """The location of the write-ahead files."""

    def join(self) -> ExitStack:
        """Mark the output as in use by a starting cluster, until the result is closed."""

    def take_over(self, slot: int, claim: Claim, settings: TidySettings, retry: Retry) -> OwnedLog:
        """Become the writer of an exit point's log. `retry` is applied to each commit to the store."""

    def seal_ended(self, wait_s: float = 0.0) -> Adopted:
        """Convert the write-ahead files that a stopped cluster left to Parquet.

        A caller that has just stopped the cluster passes `wait_s`, the time to wait for its processes to exit.
        """

    def compact(self, below_bytes: int, to_bytes: int, grace_s: float) -> dict[int, Compacted]:
        """Convert write-ahead files to Parquet and merge small segments, in every log that has no writer."""

    def purge(self, slot: int) -> bool:
        """Remove erased readings from the next segments of a log, and return whether any segment was purged.

        Does nothing if the log has a writer, which purges the log itself.
        """

    def close(self) -> None: ...


class OwnedLog(Protocol):
    @property
    def writer(self) -> SlotWriter: ...

    def keep_alive(self) -> None:
        """Show other processes that this owner is alive. Called at least once a second."""

    def prepare_marks(self, request: ReadOutput) -> bool:
        """Sync this log, and return whether `marks` now covers the final rows of all logs. If not, call again."""

    def marks(self) -> WrittenMarks:
        """Return the last sequence number written for each publisher, across the logs of all exit points."""

    def adopt(self, active: Collection[int] | None) -> Adopted:
        """Convert the write-ahead files of exit points that no longer exist to Parquet. Called regularly.

        `active` lists the current exit points after a start or a recovery, and is otherwise None.
        """

    def close(self) -> None: ...


def open_storage(config: Config, read_retry: Retry = once) -> OutputStorage:
    """Open the configured matched output. `read_retry` is applied to each read from the store. Raises OutputError."""
    disk, local = output_places(config)
    if config.store.url is None:
        return LocalOutput(disk, local)
    from actors.broker.storage.store_output import StoreOutput  # needs psycopg

    return StoreOutput(config, disk, local, read_retry)


def open_named(named: Config, cluster: Config) -> OutputStorage:
    """Open the output of `named`, which a user has chosen and which may not be the cluster's. Raises OutputError."""
    address = _address(named)
    if cluster.output.path is not None and address == _address(cluster):
        return open_storage(cluster if isinstance(address, Path) else named)  # a remote URI may have its own keys
    # The write-ahead files in the data directory belong to another log, which those of earlier releases do not show.
    disk, _ = output_places(named)
    if isinstance(disk, LocalDisk):
        return LocalOutput(disk, disk)
    return LocalOutput(disk, LocalDisk(cluster.directory / OTHER_OUTPUTS / f"{zlib.crc32(str(address).encode()):08x}"))


def _address(config: Config) -> Path | tuple[str, str]:
    """Return what identifies the output, however it is spelled: its real folder, or its server and URI."""
    location = output_location(config)
    if (folder := local_folder(location)) is not None:
        return folder.resolve()
    return (endpoint_of(location) or "").split("://")[-1].rstrip("/"), location.partition("?")[0].rstrip("/")


def output_location(config: Config) -> str:
    """Return the matched output's absolute path, or its URI with the configured S3 settings as parameters."""
    output = config.output
    assert output.path is not None, "no output is configured"
    if config.output_folder is not None:
        return str(config.output_folder)
    if not output.path.startswith("s3://"):
        return output.path
    settings = {"endpoint_override": output.endpoint, "region": output.region}
    return with_parameters(output.path, settings | {"credentials_file": output.credentials_file})


def output_places(config: Config) -> tuple[Disk, LocalDisk]:
    """Return where the Parquet segments are stored, and where the write-ahead files are stored without a store.

    For a local path they are the same. Raises OutputError if the location cannot be opened.
    """
    path = config.output.path
    assert path is not None, "no output is configured"
    if config.output_folder is not None:
        disk = LocalDisk(config.output_folder)
        return disk, disk
    try:
        return open_disk(output_location(config)), LocalDisk(config.directory / "output")
    except (ValueError, ImportError, OSError) as error:
        raise OutputError(f"cannot be opened: {error}", file=path) from error


class LocalOutput:
    """An OutputStorage whose write-ahead files are in a local folder. File locks show which logs are in use."""

    def __init__(self, disk: Disk, write_ahead: LocalDisk) -> None:
        self.disk = disk
        self.write_ahead = write_ahead

    def join(self) -> ExitStack:
        return running_lock.join(self.write_ahead)

    def take_over(self, slot: int, claim: Claim, settings: TidySettings, retry: Retry) -> OwnedLog:
        with self.join() as locks:
            owner = locks.enter_context(closing(_OwnerLock(self.write_ahead, slot)))
            owner.try_acquire()
            if is_local(self.disk, self.write_ahead):
                repair_manifest(self.write_ahead, slot)
                if probe_space(self.write_ahead.root):  # a writer needs space to start; it then commits this expiry
                    manifest = read_newest(self.disk, slot)
                    newest_s = max((one.time_last_us / 1e6 for one in manifest.segments.values()), default=0)
                    # The newest row's time caps the clock, so that a clock that is ahead does not expire everything.
                    now_s = min(time.time(), newest_s)
                    due = list(settings.expired(manifest, now_s))
                    for one in settings.agreed(manifest, now_s, due)[0]:
                        self.disk.remove(one.path)
            writer = SlotWriter(self.disk, self.write_ahead, slot, claim, settings)
            return _LocalLog(self, writer, claim.run, owner, locks.pop_all())

    def seal_ended(self, wait_s: float = 0.0) -> Adopted:
        return adopting.seal_ended(self.disk, self.write_ahead, wait_s)

    def compact(self, below_bytes: int, to_bytes: int, grace_s: float) -> dict[int, Compacted]:
        return adopting.compact(self.disk, self.write_ahead, below_bytes, to_bytes, grace_s)

    def purge(self, slot: int) -> bool:
        return adopting.purge(self.disk, self.write_ahead, slot)

    def close(self) -> None:
        """Do nothing, because no file stays open."""


class _OwnerLock:
    """Keeps `compact` away from a slot. The previous writer may hold the lock for a while after it was fenced."""

    def __init__(self, write_ahead: LocalDisk, slot: int) -> None:
        self._write_ahead = write_ahead
        self._slot = slot
        self._held: ExitStack | None = None

    def try_acquire(self) -> None:
        self._held = self._held or self._write_ahead.try_lock(f"{slot_folder(self._slot)}/owner")

    def close(self) -> None:
        if self._held is not None:
            self._held.close()


class _LocalLog:
    def __init__(self, output: LocalOutput, writer: SlotWriter, run: str, owner: _OwnerLock, locks: ExitStack) -> None:
        self.writer = writer
        self._output = output
        self._run = run
        self._owner = owner
        self._locks = locks

    def keep_alive(self) -> None:
        self._owner.try_acquire()

    def prepare_marks(self, request: ReadOutput) -> bool:
        self.writer.sync()
        # A retransmission counts as stored if any log has its row, so the logs of removed exit points need a sync too.
        adopting.sync_left_behind(self._output.write_ahead, request.slots)
        return True  # other exit points' appends are visible even before they are synced

    def marks(self) -> WrittenMarks:
        return read_marks(self._output.write_ahead, self._output.disk)

    def adopt(self, active: Collection[int] | None) -> Adopted:
        if active is None:
            return Adopted(0, {})
        return adopting.adopt(self._output.disk, self._output.write_ahead, self._run, active)

    def close(self) -> None:
        with self._locks:
            self.writer.close()
