"""Deletes erased devices from the SQLite indexes, which outlive the rows of the output. All calls block.

An index does not know when each of its values was accepted. It therefore deletes all that it has of a device, and
reads the output again from the time of the erasure, which brings back the device's later readings.
"""

import sqlite3
from collections.abc import Callable, Iterator, Mapping
from itertools import repeat
from typing import TYPE_CHECKING

import msgspec

from actors.services.web.history.index import HistoryIndex, OutputPosition
from actors.services.web.history.names import StoredNames, shared_name
from actors.services.web.history.owners import Owners
from actors.services.web.portal.namesakes import Namesakes
from cluster.conditions.publication import restricted_attributes
from cluster.messages.erasures import ErasureRequest
from cluster.users.permission import Permission

if TYPE_CHECKING:
    from cluster.output.reader import Log


def unapplied(database: sqlite3.Connection, output: Log) -> dict[str, ErasureRequest]:
    """Return the requests that an index has yet to apply, by name."""
    has_table = database.execute("pragma table_info(erasure)").fetchall()
    applied = {name for (name,) in database.execute("select name from erasure")} if has_table else set()
    return {name: one for name, one in output.erasures.requests.items() if name not in applied}


def apply_erasures(database: sqlite3.Connection, output: Log, delete: Callable[[ErasureRequest], int | None]) -> bool:
    """Apply the new requests in the current transaction, and return whether there were any.

    Args:
        delete: Deletes a request's devices. Returns the time from which to read the output again, if it is necessary.
    """
    if not (requests := unapplied(database, output)):
        return False
    database.execute("pragma secure_delete = on")
    if times_us := [time_us for one in requests.values() if (time_us := delete(one)) is not None]:
        positions = {slot: OutputPosition(*rest) for slot, *rest in database.execute("select * from upto")}
        database.executemany("update upto set next = ? where slot = ?", _rewound(output, positions, min(times_us)))
    database.execute("create table if not exists erasure (name text primary key)")
    database.executemany("insert into erasure values (?)", zip(requests))
    return True


def overwrite_free_pages(database: sqlite3.Connection) -> None:
    """Fill the unused pages with zeros. They hold former journals, which may have values of an erased device."""
    (pages,), (page_bytes,) = (database.execute(f"pragma {one}").fetchone() for one in ("freelist_count", "page_size"))
    database.execute("create table filler (zeros blob)")
    database.executemany("insert into filler values (zeroblob(?))", repeat((16 * page_bytes,), pages // 16 + 1))
    database.execute("drop table filler")


def _rewound(output: Log, positions: Mapping[int, OutputPosition], after_us: int) -> Iterator[tuple[int, int]]:
    """Yield the offset and the slot of the first indexed segment with later rows, for each slot that has one."""
    for slot, position in positions.items():
        if later := [one.first for one in output.segments(slot, None, position.next) if one.time_last_us > after_us]:
            yield min(later), slot


def delete_stations(
    index: HistoryIndex, attribute: str, permission: Permission, namesakes: Namesakes, request: ErasureRequest
) -> int | None:
    """Delete a request's devices from a history that is stored by `attribute`; see `apply_erasures`."""
    if attribute not in request.keys:
        return None
    names = StoredNames(index)
    devices = [values for name in request.devices if (values := _values_of(name, request, attribute, permission))]
    stations = [name for values in devices for name in names.holding(values[attribute], values)]
    had_any = Owners(index).erase(stations, request.devices, request.keys)
    had_any |= index.delete([shared_name(values[attribute]) for values in devices])
    if set(request.keys) <= {*names.keys, attribute}:  # otherwise the station's other devices keep its name
        names.delete(stations)
        namesakes.remove(stations)
    if not had_any:
        return None
    # With several keys, readings without a known owner are deleted too, so all that the output still has is read again.
    return request.until_us if request.keys == (attribute,) else 0


def _values_of(name: str, request: ErasureRequest, attribute: str, permission: Permission) -> dict[str, str]:
    """Return the attribute values in an erased device's name, such as its customer and station for "acme, m7".

    Return {} if the name lacks `attribute`, or if `permission` does not allow receiving that device's readings.
    """
    parts = name.split(", ", len(request.keys) - 1)
    if len(parts) < len(request.keys):
        others = dict.fromkeys(request.keys, "") if len(parts) == 1 else {}  # it is unknown which of several is missing
        return others | {attribute: parts[-1]} if attribute == request.keys[-1] else {}
    values = dict(zip(request.keys, parts, strict=True))
    if not permission.unrestricted_receive and restricted_attributes(permission.receives) <= values.keys():
        numbers = {key: int(text) if text.isdecimal() and len(text) < 19 else text for key, text in values.items()}
        if not any(permission.admits(msgspec.msgpack.encode(one)) for one in (values, numbers)):
            return {}
    return values
