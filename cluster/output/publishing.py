"""Copies an exit point's manifest (its list of Parquet segments) from the store to object storage, for readers.

Object storage cannot refuse a writer that was replaced, and may execute a request long after the writer has given up on
it. Nothing that a writer sends there can therefore be allowed to do harm at any later time:

* A copy shows only what the store has committed, and the store refuses the commits of a replaced writer.
* Each copy has a new name, `manifest-TERM-NUMBER`. Readers use the highest name, so a late copy is ignored.
* A writer deletes only copies with lower names than its own, segments that a commit has removed, and uncommitted
  segments of its own or an earlier term. No later manifest can list any of those files.
"""

from cluster.output.continuity import segment_files
from cluster.output.disk import Disk, write_whole
from cluster.output.errors import ObjectStorageError
from cluster.output.identity import ensure_id
from cluster.output.manifest import Manifest, encode_line, manifest_name, manifest_named, read_newest, slot_folder

LIST_EVERY = 16
"""The number of copies after which the folder is listed again, to find the copies that late requests have left."""


class ManifestPublisher:
    """Publishes the manifest of one writer (term) of one exit point's log."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._number = 0  # the NUMBER in the name of the latest copy
        self._published: tuple[int, int] | None = None  # the line count and checksum of the last published manifest
        self._copies: list[str] = []
        """The copies that the last call has left, or none if it failed."""

    def publish(self, manifest: Manifest) -> None:
        """Upload a committed manifest, unless it is unchanged since the last successful call. Raises OSError."""
        version = manifest.lines, manifest.chain
        if version == self._published:
            return
        if not self._number:
            self._check_not_ahead(manifest)
            ensure_id(self._disk)
        folder = slot_folder(manifest.slot)
        self._number += 1
        name = manifest_name(manifest.term, self._number)
        older, self._copies = self._copies, []
        write_whole(self._disk, folder, name, encode_line(manifest.checkpoint(), 0)[0])
        if not older or self._number % LIST_EVERY == 0:
            older = [one for one in self._disk.names(folder) if manifest_named(one) and one < name]
        for old in older[:-1]:  # a reader may just have listed the previous copy
            self._disk.remove(f"{folder}/{old}")
        self._published, self._copies = version, [*older[-1:], name]

    def _check_not_ahead(self, manifest: Manifest) -> None:
        """Refuse to continue a log of which the store has an outdated manifest, as after a restore from a backup."""
        remote = read_newest(self._disk, manifest.slot)
        if remote.lines:  # each start raises the term, and a compaction leaves `next` unchanged
            is_ahead = any(self._disk.size(path) < 0 for path in manifest.segments.keys() - remote.segments.keys())
        else:  # a writer publishes before its first segment, so any segment has lost its manifest
            files = segment_files(self._disk).values()
            is_ahead = any(one.slot == manifest.slot and one.first >= manifest.next for one in files)
        if is_ahead or remote.term >= manifest.term or remote.next > manifest.next:
            raise ObjectStorageError(
                f"{self._disk}: slot {manifest.slot} has newer segments or a newer manifest than the store: another "
                "writer has taken over, or the store was restored from a backup and needs a new output.path"
            )
