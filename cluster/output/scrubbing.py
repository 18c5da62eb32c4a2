"""Finds damaged files in a local log while it is being written, with a bounded amount of reading per step.

Each step compares every segment's size and modification time, and verifies the checksum of a changed file at once. The
other files are verified once a day, newest first. A damaged segment stays in the manifest, so readers report its gap,
and restoring an intact copy repairs it.
"""

import math
from collections.abc import Iterator

from cluster.health.verdict import REBUILT
from cluster.helpers.timestamps import iso_text
from cluster.output.adopting import left_behind
from cluster.output.continuity import REMEDY, check_manifest
from cluster.output.decoding import checked_bytes
from cluster.output.disk import LocalDisk
from cluster.output.errors import OutputError
from cluster.output.extent import read_extent
from cluster.output.manifest import DAMAGED, Manifest, read_newest, slot_folder, slots_in

STEP_BYTES = 16 << 20  # how much one step reads of a log's unchanged files
AGAIN_S = 86_400.0  # the interval at which an unchanged file is verified
OTHERS_S = 60.0
_RETRY = -1.0  # in place of a due time: the last read failed
_CHANGED = 0  # in place of a modification time: differs from the file's, and so forces a check


class Scrubber:
    """Checks one exit point's log. The lowest running exit point also checks logs without a writer, every OTHERS_S."""

    def __init__(self, disk: LocalDisk) -> None:
        self._disk = disk
        self._others_checked_s = -math.inf
        self._schedule: dict[int, dict[str, tuple[int, float]]] = {}
        """By slot and path, the file's modification time when it was last read, and when to read it again."""
        self.sound: set[str] = set()
        """The names of the segments that the latest step has verified."""

    def step(self, own: Manifest, now_s: float) -> Iterator[tuple[str, str]]:
        """Yield the path of each damaged file, with the effect. Findings may be repeated."""
        disk, manifests, self.sound = self._disk, [own], set()
        if is_due := now_s - self._others_checked_s >= OTHERS_S:
            self._others_checked_s = now_s
        slots = slots_in(disk) if is_due else []
        is_lowest_writer = not any(left_behind(disk, one) for one in slots if one < own.slot)
        for slot in slots if is_lowest_writer else ():
            extent = read_extent(disk, disk, slot)
            if slot != own.slot and not left_behind(disk, slot):
                try:
                    check_manifest(disk, disk, slot)
                    manifests.append(read_newest(disk, slot))
                    if (missing := extent.next - manifests[-1].next) > 0:
                        yield slot_folder(slot), f"lacks a write-ahead file: {missing:,} rows are lost"
                except OutputError as error:
                    yield slot_folder(slot), f"is damaged: {error.reason.replace(REMEDY, 'a restart rebuilds it')}"
        for manifest in manifests:
            yield from self._report_set_aside(manifest)
            yield from self._verify_segments(manifest, now_s)

    def _report_set_aside(self, manifest: Manifest) -> Iterator[tuple[str, str]]:
        """Describe the files that were set aside, possibly by a command that could not report them."""
        folder = slot_folder(manifest.slot)
        for name in self._disk.names(folder):
            if name.startswith(DAMAGED):
                rows = sum(one.last + 1 - one.first for one in manifest.lost if one.file == f"{folder}/{name}")
                effect = REBUILT if "manifest" in name else f"{rows:,} rows in it or before it are lost"
                yield f"{folder}/{name.removeprefix(DAMAGED)}", f"was damaged, missing or outdated: {effect}"

    def _verify_segments(self, manifest: Manifest, now_s: float) -> Iterator[tuple[str, str]]:
        former, budget_bytes = self._schedule.get(manifest.slot, {}), STEP_BYTES
        schedule = self._schedule[manifest.slot] = {path: former[path] for path in former.keys() & manifest.segments}
        for one in sorted(manifest.segments.values(), key=lambda one: -one.time_last_us):
            try:
                stat = (self._disk.root / one.path).stat()
                modified_ns, size = stat.st_mtime_ns, stat.st_size
            except OSError:
                modified_ns = size = -1  # a missing file counts as changed, once
            # A file that is seen for the first time waits for the budget, unless its size is already wrong.
            initial_ns = modified_ns if size == one.bytes else _CHANGED
            verified_ns, due_s = schedule.setdefault(one.path, (initial_ns, -math.inf))
            if verified_ns == modified_ns and (now_s < due_s or budget_bytes <= 0):
                continue
            schedule[one.path] = modified_ns, now_s + AGAIN_S
            budget_bytes -= size
            try:
                checked_bytes(self._disk, one)
                self.sound.add(one.path.rpartition("/")[2])
            except OutputError, FileNotFoundError:
                if one.path in read_newest(self._disk, one.slot).segments:  # or another process has compacted it
                    rows = f"{one.rows:,} rows from {iso_text(one.time_first_us)} to {iso_text(one.time_last_us)}"
                    yield one.path, f"is damaged or missing: readers lack {rows}"
            except OSError as error:  # it may be transient, so it is reported only if the next step fails too
                if due_s == _RETRY:
                    yield one.path, f"cannot be read: {error.strerror}"
                else:
                    schedule[one.path] = _CHANGED, _RETRY
