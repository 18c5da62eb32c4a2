"""Stores the requests to erase devices, and how far they have been carried out.

    _kittiwake/erasure-UNTIL-DIGEST             a request, as JSON; it never changes, and is never deleted
    _kittiwake/delivered-erasure-UNTIL-DIGEST   empty; the connection points have deleted the devices' state
    _kittiwake/slot-00003/purged                the segments that have no erased reading, as JSON

Readers apply the requests to every segment that is not known to be *purged*. The slot's writer checks those segments,
and rewrites them if necessary (`purging.py`). A segment never changes, so an outdated or missing file `purged` only
causes needless work.

The requests are in the folder of the log's IDs, so a reader finds them without another request to object storage.
"""

import hashlib
from collections.abc import Iterable, Mapping

import msgspec

from cluster.messages.erasures import ErasureRequest
from cluster.output.disk import Disk, ReadableDisk, write_shared
from cluster.output.errors import OutputError
from cluster.output.manifest import FOLDER, Manifest, Segment, read_newest, slot_folder
from cluster.payloads.erasures import ErasedDevices

_REQUEST, _DELIVERED, _PURGED = "erasure-", "delivered-", "purged"
_KNOWN_MAX = 16

Purged = dict[str, str]
"""By the path of a segment, the `Erasures.digest` of the requests against which it was checked. Oldest check first."""


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:16]


class Erasures:
    """The requests that a log had at one time."""

    def __init__(self, requests: Mapping[str, ErasureRequest]) -> None:
        self.requests = requests
        """By the name of their file, oldest first."""
        self.devices = ErasedDevices(requests.values())
        self.digest = _digest(" ".join(requests).encode())

    def reach(self, segment: Segment) -> bool:
        """Return whether a segment is old enough to have erased readings, or their placeholders."""
        return segment.time_first_us <= self.devices.last_us

    def unpurged(self, manifest: Manifest, purged: Purged) -> list[Segment]:
        """Return the segments that may have erased readings, beginning with the one that has waited longest."""
        ranks = {path: rank for rank, path in enumerate(purged)}
        due = [one for one in manifest.segments.values() if self.reach(one) and purged.get(one.path) != self.digest]
        return sorted(due, key=lambda one: (ranks.get(one.path, -1), one.first))


NO_ERASURES = Erasures({})
_known: dict[tuple[str, ...], Erasures] = {(): NO_ERASURES}
"""The results of `read_erasures`, by the names of the files, which determine their contents."""


def store_erasure(disk: Disk, request: ErasureRequest) -> str:
    """Durably add a request to a log, and return its name. Raises OSError."""
    data = msgspec.json.encode(request)
    name = f"{_REQUEST}{request.until_us:016d}-{_digest(data)}"
    write_shared(disk, FOLDER, name, data)
    return name


def read_erasures(disk: ReadableDisk, listed: Iterable[str] | None = None) -> Erasures:
    """Return a log's requests. `listed` has the names in its FOLDER, if the caller knows them.

    Raises:
        OutputError: A request is damaged. Reading on without it would return erased readings.
    """
    names = tuple(name for name in (disk.names(FOLDER) if listed is None else listed) if name.startswith(_REQUEST))
    if (found := _known.get(names)) is None:
        earlier = {name: one for known in list(_known.values()) for name, one in known.requests.items()}
        found = Erasures({name: earlier.get(name) or _read_request(disk, name) for name in names})
        if len(_known) >= _KNOWN_MAX:
            _known.clear()
        _known[names] = found
    return found


def _read_request(disk: ReadableDisk, name: str) -> ErasureRequest:
    data = disk.read(path := f"{FOLDER}/{name}")
    if not name.endswith(_digest(data)):
        remedy = "copy it from a backup, or delete it and erase its devices again"
        raise OutputError(f"is a damaged request to erase devices; {remedy}", file=path)
    return msgspec.json.decode(data, type=ErasureRequest)


def delivered_names(listed: Iterable[str]) -> list[str]:
    """Return the names of the requests that the connection points have carried out, given the names in FOLDER."""
    return [name.removeprefix(_DELIVERED) for name in listed if name.startswith(_DELIVERED)]


def undelivered(disk: ReadableDisk) -> dict[str, ErasureRequest]:
    """Return the requests that the connection points have yet to carry out, by name. Raises as `read_erasures`."""
    listed = disk.names(FOLDER)
    done = set(delivered_names(listed))
    return {name: one for name, one in read_erasures(disk, listed).requests.items() if name not in done}


def mark_delivered(disk: Disk, name: str) -> None:
    write_shared(disk, FOLDER, _DELIVERED + name, b"")


def request_files(disk: ReadableDisk) -> dict[str, bytes]:
    """Return the contents, by path, of the files that a copy of the log needs to keep erased readings hidden."""
    paths = [f"{FOLDER}/{name}" for name in disk.names(FOLDER) if name.startswith(_REQUEST)]
    return {path: disk.read(path) for path in paths}


def delivery_files(disk: ReadableDisk) -> dict[str, bytes]:
    """Return the same for the files that keep a request from being delivered twice."""
    return {f"{FOLDER}/{_DELIVERED}{name}": b"" for name in delivered_names(disk.names(FOLDER))}


def read_purged(disk: ReadableDisk, slot: int) -> Purged:
    try:
        return msgspec.json.decode(disk.read(f"{slot_folder(slot)}/{_PURGED}"), type=Purged)
    except FileNotFoundError, ValueError, msgspec.DecodeError:
        return {}


def unpurged_paths(disk: ReadableDisk, slot: int) -> list[str]:
    """Return the segments of a slot that may have erased readings. Raises OutputError or OSError."""
    if not (erasures := read_erasures(disk)).requests:
        return []
    return [one.path for one in erasures.unpurged(read_newest(disk, slot), read_purged(disk, slot))]


def write_purged(disk: Disk, slot: int, purged: Purged) -> None:
    write_shared(disk, slot_folder(slot), _PURGED, msgspec.json.encode(purged))
