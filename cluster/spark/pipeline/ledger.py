"""Records which files a table has imported, and which of their rows wait to be loaded.

An import first writes its rows as *parts*, in the format of the log, into the table's folder FOLDER. One commit then
names a new *ledger* in the table's state. The ledger lists the parts that wait, and a digest of every file so far. It
is a file of its own, because each commit repeats the state. Anything in FOLDER that the state does not lead to is
garbage, unless an import is still writing it.
"""

import re
import secrets
import time

import msgspec
from msgspec.structs import replace

from cluster.spark.pipeline.columns import Shape
from cluster.spark.pipeline.delta import KEPT_HOURS, Table
from cluster.spark.pipeline.state import State

FOLDER = "_imports"
_LEDGER, _PART = ".json", ".parquet"
_NAME = re.compile(r"([0-9a-f]+)-(\d+)-.+")  # the ID of the file's writer, and the Unix time in milliseconds


class Part(msgspec.Struct, frozen=True):
    """A Parquet file with consecutive rows of one imported file."""

    name: str
    digest: str  # of the imported file
    rows: int
    decoded_bytes: int
    shape: Shape


class Ledger(msgspec.Struct, frozen=True):
    accepted_us: dict[str, int] = {}
    """When each file was imported, by its digest."""
    parts: list[Part] = []
    """The parts to load, in order. The last `Imports.waiting` of them are not loaded yet."""
    digests: dict[str, str] = {}
    """The digest of the latest file of each name, by a hash of that name, because a name may be an erased device's."""
    loading_from_us: int = 0
    """While parts wait, the files that were accepted from this time on belong to imports that have not finished."""

    def is_loading(self, digest: str) -> bool:
        """Return whether a file belongs to an unfinished import, even if its own parts are loaded."""
        return bool(self.parts) and digest in self.accepted_us and self.accepted_us[digest] >= self.loading_from_us


def read_ledger(table: Table) -> Ledger:
    """Return a table's ledger, with only the parts that wait."""
    imports = table.state.imports
    if not imports.ledger:
        return Ledger()
    ledger = msgspec.json.decode(table.lake.read(path_of(table, imports.ledger)), type=Ledger)
    return replace(ledger, parts=ledger.parts[len(ledger.parts) - imports.waiting :])


def with_ledger(table: Table, ledger: Ledger) -> State:
    """Store a ledger, and return the state that must be committed to make it the table's."""
    name = _new_name(secrets.token_hex(8), _LEDGER)
    table.write_file(f"{FOLDER}/{name}", msgspec.json.encode(ledger))
    return replace(table.state, imports=replace(table.state.imports, ledger=name, waiting=len(ledger.parts)))


def write_part(table: Table, writer_id: str, data: bytes) -> str:
    """Store a part, and return its name. All parts of one import have the same `writer_id`."""
    name = _new_name(writer_id, _PART)
    table.write_file(f"{FOLDER}/{name}", data)
    return name


def path_of(table: Table, name: str) -> str:
    return f"{table.name}/{FOLDER}/{name}"


def is_missing(table: Table, part: Part) -> bool:
    return table.lake.size(path_of(table, part.name)) < 0


def remove_parts(table: Table, parts: list[Part]) -> None:
    for part in parts:
        table.lake.remove(path_of(table, part.name))


def remove_garbage(table: Table) -> None:
    """Delete former ledgers, and the parts that a killed process has left, once their writer has long been silent."""
    if not (names := table.lake.names(f"{table.name}/{FOLDER}")):
        return
    used = {table.state.imports.ledger, *(one.name for one in read_ledger(table).parts)}
    recent_ms = (time.time() - KEPT_HOURS * 3600) * 1000
    files = [(name, found[1], int(found[2])) for name in names if (found := _NAME.fullmatch(name))]
    active = {writer_id for _, writer_id, written_ms in files if written_ms > recent_ms}
    for name, writer_id, _ in files:
        if name not in used and writer_id not in active:
            table.lake.remove(path_of(table, name))


def _new_name(writer_id: str, suffix: str) -> str:
    return f"{writer_id}-{time.time_ns() // 10**6}-{secrets.token_hex(4)}{suffix}"
