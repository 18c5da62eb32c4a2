"""Describes every stored format as text, so that a test can detect a change of schema.

`recorded/NAME-NUMBER.txt` holds the description of each format. After you change what is stored:

1. Raise the format's number, and keep the reader able to open all lower numbers.
2. Raise the coordinator's number too. `coordinator.db` is opened first, so an older version refuses the data directory
   before it changes any file. Raise the number in `postgres.py` as well, which does the same for a store.
3. Run `python -m tests.formats.schemas` to record the new numbers. It never overwrites a file; if no release has
   written the current number yet, keep the number and delete its file first.

A description omits names that are not stored, such as class names and the field names of array-encoded structs. It
cannot show a field that changed its meaning, or a type stored inside a `bytes` field unless `formats` lists that type.
"""

import contextlib
import re
import sqlite3
import tempfile
from pathlib import Path
from typing import NamedTuple

from msgspec import inspect

from actors.broker.storage import (
    checksums,
    lease,
    postgres,
    postgres_coordinator,
    postgres_sessions,
    session_log,
    session_store,
    store,
    store_disk,
)
from actors.broker.storage.database import WITH_LOG
from actors.broker.storage.dead_letter_files import DeadLetters
from actors.broker.uplink import outbox_file
from actors.services.web.history import index
from actors.services.web.push.records import Phone, PushedAlarm
from autoscaler.controller import Memory
from autoscaler.inputs import recording
from cluster.connection_point.durable.formats import StoredBlock, StoredNotification, StoredSegment
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.migration.divisions import DivisionCut
from cluster.connection_point.notes import OlderValues, ParcelNote, WillNote
from cluster.connection_point.state import replay
from cluster.connection_point.state.rule_subscription import RuleStatus
from cluster.coordinator.stored_state import Operation, StoredState
from cluster.language.normal import NormalForm
from cluster.output import manifest, schema, write_ahead
from cluster.payloads.sparkplug import SavedBirth
from cluster.rules import saved_state
from cluster.rules.table import RowStep
from cluster.spark.pipeline import columns
from cluster.spark.pipeline import state as pipeline
from cluster.uplink.dating import Times
from cluster.uplink.store import Entry, Numbered, OutboxState
from cluster.uplink.summaries import Page
from cluster.users.document import UsersDocument

RECORDED = Path(__file__).with_name("recorded")


class Format(NamedTuple):
    name: str
    number: int
    lines: list[str]

    @property
    def path(self):
        return RECORDED / f"{self.name}-{self.number}.txt"

    @property
    def text(self):
        return "\n".join(self.lines) + "\n"


def create_databases(folder):
    """Create an empty SQLite file of each kind; return the paths of the coordinator's, sessions' and history's."""
    paths = store.store_path(folder), session_store.sessions_path(folder, 0), folder / "history.sqlite"
    store.CoordinatorStore(paths[0]).close()
    open_sessions(paths[1]).close()
    index.prepare(paths[2], ["no2"])
    return paths


def open_sessions(path):
    return session_store.SessionStore(path, DeadLetters(path.with_suffix(".jsonl"), 1000))


def describe_tables(path, script=""):
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.executescript(script)
        rows = database.execute("SELECT sql FROM sqlite_master WHERE sql IS NOT NULL ORDER BY name")
        return [" ".join(sql.split()).replace("( ", "(") for (sql,) in rows]


def describe_columns(arrow_schema):
    return [f"column {field.name}: {field.type}" for field in arrow_schema]


def describe_types(**types):
    return [f"{name}: {encoding_of(inspect.type_info(kind))}" for name, kind in types.items()]


def encoding_of(info, parents=()):
    """Return the shape in which msgspec encodes a type, with one field per line. `?` marks an optional field."""
    if hasattr(info, "fields"):
        if info.cls in parents:
            return "recursive"
        is_array = isinstance(info, inspect.NamedTupleType) or getattr(info, "array_like", False)
        tag = getattr(info, "tag", None)
        lines = [("array" if is_array else "object") + ("" if tag is None else f" tagged {tag}")]
        for position, field in enumerate(info.fields):
            key = f"{position if is_array else field.encode_name}{'' if field.required else '?'}"
            lines.append(f"{key}: {encoding_of(field.type, (*parents, info.cls))}")
        return "\n".join(lines).replace("\n", "\n  ")
    if isinstance(info, inspect.Metadata):
        return encoding_of(info.type, parents)
    if isinstance(info, inspect.UnionType):
        return " | ".join(sorted(encoding_of(one, parents) for one in info.types))
    if isinstance(info, inspect.EnumType):
        return f"one of {[member.value for member in info.cls]}"
    if isinstance(info, inspect.LiteralType):
        return f"one of {list(info.values)}"
    if isinstance(info, inspect.CollectionType):
        return f"list[{encoding_of(info.item_type, parents)}]"
    if isinstance(info, inspect.TupleType):
        return f"({', '.join(encoding_of(one, parents) for one in info.item_types)})"
    if isinstance(info, inspect.DictType):
        return f"map[{encoding_of(info.key_type, parents)}, {encoding_of(info.value_type, parents)}]"
    return type(info).__name__.removesuffix("Type").lower()


def describe_log():
    """Describe the session log, which has its own number because a store without a log is of the earlier format."""
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        checksums.begin_log(database, session_store.LAYOUT)
        lines = list(checksums.schema_of(database).values())
    lines += [" ".join(postgres_sessions.LOG_SCHEMA.split()), f"formats: raised by {WITH_LOG}"]
    # With the names, because many writes have the same shape.
    return lines + describe_types(**{f"{tag} {kind.__name__}": kind for kind, tag in session_log.TAGS.items()})


def formats():
    """Return every stored format, as the current code writes it."""
    with tempfile.TemporaryDirectory() as folder:
        *checked, history = map(describe_tables, create_databases(Path(folder)))
        outbox_file.OutboxFile(Path(folder, "outbox.db")).close()
        checked.append(describe_tables(Path(folder, "outbox.db")))
    # Checksums are added to these tables in a way that releases without checksums can still use.
    scripts = store._OPEN, session_store._OPEN, outbox_file.SCHEMA
    coordinator, sessions, outbox = (describe_tables(":memory:", script) for script in scripts)
    sealed = [line for lines in checked for line in lines if line not in coordinator + sessions + outbox]
    outbox += describe_types(state=OutboxState, times=Times, entry=Entry, numbered=Numbered, interest=NormalForm)
    outbox += describe_types(summaries=Page)
    # The definitions in an outbox never have zones, and earlier releases ignore that last field.
    outbox = [re.sub(r"(16\?: str)\n +17\?: bytes", r"\1", one) for one in outbox]
    # They also ignore a reading's place in its split message, and send the reading alone.
    of_originals = r"\n +split_message\?: .*|\n    12\?: array(?:\n {6}.*)+"
    originals = [found.strip() for one in outbox for found in re.findall(of_originals, one)]
    outbox = [re.sub(of_originals, "", one) for one in outbox]
    # Earlier releases ignore the last fields of a session's and the coordinator's state, so each is a format too.
    last = SavedState.__struct_fields__.index("retries")
    state, retries = re.split(rf"\n(?=  {last}\?)", describe_types(state=SavedState)[0])
    retries, carried = retries.rsplit("\n", 1)
    last = SavedState.__struct_fields__.index("retransmitted")
    retries, retransmitted = re.split(rf"\n(?=  {last}\?)", retries)
    retries, default_expiry, takes_originals = retries.rsplit("\n", 2)
    state, drop_totals, shared_matches, expects_reader, blocks_all = state.rsplit("\n", 4)
    sessions += [state, *describe_types(notification=StoredNotification, filter=NormalForm, rule=RuleStatus)]
    sessions += describe_types(birth=SavedBirth, cut=DivisionCut, block=StoredBlock, segment=StoredSegment)
    output = describe_columns(schema.SCHEMA) + describe_types(manifest=manifest.Line, write_ahead=write_ahead.Record)
    others = [
        Format("sessions", session_store.FORMAT, sessions),
        Format("rule-state", saved_state.FORMAT, describe_types(state=saved_state.SavedRuleState, step=RowStep)),
        Format("replay", replay.FORMAT, describe_types(position=replay.SavedPosition)),
        Format("output", manifest.FORMAT, output),
        Format("history", index.FORMAT, history),
        Format("signals", recording.VERSION, describe_columns(recording.SCHEMA)),
    ]
    # Three fields of the state were recorded as formats of their own.
    before, deleted_sessions, map_quantities, exclusions, after = re.split(
        r"(\n  34\?.*)(\n.*)(\n.*)", describe_types(state=StoredState)[0]
    )
    state = before + after
    operation, users, memory = describe_types(operation=Operation, users=UsersDocument, autoscaler=Memory)
    # These keys of a role are stored only while the users file has them, which an earlier release refuses anyway.
    (role_policy,) = re.findall(r"\n +persistent_policy\?: none \| one of \[.*?\]", users)
    (share_within,) = re.findall(r"\n +share_within\?: one of \[.*?\]", users)
    coordinator += [state, operation, users.replace(role_policy, "").replace(share_within, ""), memory]
    coordinator += [f"{other.name}: format {other.number}" for other in others]
    scripts = postgres_sessions.SCHEMA, postgres_coordinator.TABLES, lease.TABLES, store_disk.TABLES
    tables = [" ".join(statement.split()) for script in scripts for statement in script.split(";") if statement.strip()]
    lake = [f"{name}: {getattr(columns, name)}" for name in ("FIXED", "REJECTED", "AGGREGATE")]
    return [
        Format("coordinator", store.FORMAT, coordinator),
        *others,
        Format("outbox", outbox_file.FORMAT, outbox),
        Format("notes", 4, describe_types(will=WillNote, older=OlderValues, parcel=ParcelNote)),
        Format("push", 2, describe_types(phone=Phone, alarm=PushedAlarm)),
        Format("session-log", 2, describe_log()),
        Format("drop-totals", 1, [drop_totals.strip()]),
        Format("shared-matches", 1, [shared_matches.strip()]),
        Format("expected-readers", 1, [expects_reader.strip()]),
        Format("blocking-sessions", 1, [blocks_all.strip(), role_policy.strip()]),
        Format("refusal-delays", 1, [retries.strip()]),
        Format("default-expiry", 1, [default_expiry.strip()]),
        Format("originals", 1, [*originals, takes_originals.strip()]),
        Format("retransmissions", 1, [retransmitted.strip()]),
        Format("carried-queues", 1, [carried.strip()]),
        Format("share-within", 2, [share_within.strip()]),
        Format("deleted-sessions", 1, [deleted_sessions.strip()]),
        Format("map-quantities", 1, [map_quantities.strip()]),
        Format("exclusions", 1, [exclusions.strip()]),
        Format("checksums", 2, sealed),
        Format("pipeline", pipeline.FORMAT, lake + describe_types(state=pipeline.State)),
        Format("postgres", postgres.FORMAT, [*tables, f"coordinator: format {store.FORMAT}"]),
    ]


if __name__ == "__main__":
    for one in formats():
        if not one.path.exists():
            one.path.write_text(one.text)
            print(f"wrote {one.path}")
