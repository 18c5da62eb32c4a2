"""A schema changes only with its format number. Older files are upgraded, and newer files are refused unchanged."""

import contextlib
import json
import sqlite3
import subprocess
import sys
import zlib

import msgspec
import pytest
from packaging.version import Version

from actors.broker.process.release import RELEASE
from actors.broker.storage import session_store, store
from actors.broker.storage.database import StoreError
from actors.services.web.history import index
from autoscaler.inputs import recording
from cluster.output import manifest
from cluster.output.errors import OutputError
from cluster.users.document import User, decode
from tests.formats import schemas
from tests.support.releases import NEWEST, RELEASES, check_out


def newer(number):
    return f"format {number + 1} was written by a newer Kittiwake.* up to {number}.*upgrade"


def test_no_schema_changes_without_a_new_number():
    for one in schemas.formats():
        assert one.path.exists(), f"{one.path.name} is missing: run `python -m tests.formats.schemas`"
        assert one.text == one.path.read_text(), f"the format of {one.name} changed: see tests/formats/schemas.py"


def test_at_most_one_feature_release_is_not_recorded():
    recorded = Version(NEWEST.partition("-")[2])
    current = Version(RELEASE)
    assert (current.major, current.minor) <= (recorded.major, recorded.minor + 1), "record the previous release"


def test_a_description_shows_what_is_stored_and_nothing_else():
    def described(*fields, name="A", **options):
        return schemas.describe_types(it=list[msgspec.defstruct(name, fields, **options) | None])

    array = described(("a", int), array_like=True)
    assert array == described(("b", int), name="B", array_like=True)
    assert array != described(("a", str), array_like=True)
    assert array != described(("a", int), ("b", int, 0), array_like=True)
    assert described(("a", int)) != described(("b", int))
    assert described(("a", int), tag=True) != described(("a", int), name="B", tag=True)


def user_version(path, new=None):
    with contextlib.closing(sqlite3.connect(path)) as database:
        if new is not None:
            database.execute(f"PRAGMA user_version = {new}")
        return database.execute("PRAGMA user_version").fetchone()[0]


def database_from(recorded, folder):
    """Create a database with the tables and the number of a recorded format."""
    path = folder / f"recorded-{recorded.stem}.db"
    statements = [line for line in recorded.read_text().splitlines() if line.startswith("CREATE ")]
    with contextlib.closing(sqlite3.connect(path)) as database:
        database.executescript(";".join(sorted(statements, key=lambda line: " INDEX " in line)))
    user_version(path, int(recorded.stem.rpartition("-")[2]))
    return path


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("kind", "number", "opens", "error"),
    [
        (0, store.FORMAT, lambda path: store.CoordinatorStore(path).close(), StoreError),
        (1, session_store.FORMAT, lambda path: schemas.open_sessions(path).close(), StoreError),
        (2, index.FORMAT, lambda path: index.prepare(path, ["o3"]), sqlite3.Error),
    ],
    ids=["coordinator", "sessions", "history"],
)
def test_an_older_database_is_upgraded_and_a_newer_one_is_refused(tmp_path, kind, number, opens, error):
    path = schemas.create_databases(tmp_path)[kind]
    name = ("coordinator", "sessions", "history")[kind]
    older = set(schemas.RECORDED.glob(f"{name}-*.txt")) - {schemas.RECORDED / f"{name}-{number}.txt"}
    assert older
    for recorded in older:
        old = database_from(recorded, tmp_path)
        opens(old)
        assert (user_version(old), schemas.describe_tables(old)) == (number, schemas.describe_tables(path)), old.name
    user_version(path, number + 1)
    before = path.read_bytes()
    with pytest.raises(error, match=f"{path.name}: {newer(number)}"):
        opens(path)
    assert path.read_bytes() == before


def test_users_stored_in_coordinator_format_2_gain_no_access():
    stored = {"roles": {"r": {"publish": "all"}}, "users": {"a": {"role": "r", "certificate": "a.example"}}}
    users = decode(msgspec.msgpack.encode(stored))
    assert users.users == {"a": User(role="r", certificate="a.example", anonymous=False, listeners=())}
    assert not users.has_guests


def test_a_newer_history_is_not_read(tmp_path):
    *_, path = schemas.create_databases(tmp_path)
    user_version(path, index.FORMAT + 1)
    with pytest.raises(sqlite3.Error, match=newer(index.FORMAT)), index.transaction(path):
        pass


def test_a_manifest_without_a_number_is_read_and_a_newer_one_is_refused():
    def read(checkpoint):
        body = json.dumps(checkpoint).encode()
        return manifest.read_manifest(b"%08x %s\n" % (zlib.crc32(body), body), "manifest-1")[0]

    checkpoint = msgspec.to_builtins(manifest.Manifest(next=7).checkpoint())
    assert checkpoint.pop("format") == manifest.FORMAT
    assert read(checkpoint).next == 7
    with pytest.raises(OutputError, match=f"manifest-1: {newer(manifest.FORMAT)}"):
        read({"format": manifest.FORMAT + 1, "kind": "unknown today"})


def test_older_signals_are_read_and_newer_ones_are_refused():
    def check(version):
        metadata = recording.SCHEMA.metadata | {b"kittiwake.recording": str(version).encode()}
        recording.check_schema(recording.SCHEMA.with_metadata(metadata), "signals")

    check(1)
    with pytest.raises(recording.RecordingError, match=f"signals: {newer(recording.VERSION)}"):
        check(recording.VERSION + 1)


OPEN_IN_A_RELEASE = """
import sys
from pathlib import Path
if Path("actors/storage").exists():
    from actors.storage import database, session_store, store
else:
    from actors import database, session_store, store
CoordinatorStore = getattr(store, "CoordinatorStore", None) or store.Store
print(store.FORMAT, session_store.FORMAT)
for opens, path in ((CoordinatorStore, sys.argv[1]), (lambda one: session_store.SessionStore(one, None), sys.argv[2])):
    try:
        opens(Path(path))
        print("opened")
    except database.StoreError as error:
        print(error)
"""


@pytest.mark.full
@pytest.mark.parametrize("release", RELEASES)
def test_a_released_version_refuses_current_files(tmp_path, release):
    """It opens a file only if the file's format has not changed since."""
    check_out(release.partition("-")[0], tmp_path, ("actors", "cluster"))
    paths = schemas.create_databases(tmp_path / "data")[:2]
    before = {path: (user_version(path), path.read_bytes()) for path in paths}
    command = [sys.executable, "-c", OPEN_IN_A_RELEASE, *paths]
    released_formats, *lines = subprocess.check_output(command, cwd=tmp_path, text=True).splitlines()
    for path, released, line in zip(paths, released_formats.split(), lines, strict=True):
        number, content = before[path]
        if int(released) == number:
            assert (line, user_version(path)) == ("opened", number)
        else:
            assert line.startswith(f"{path}: format {number}")
            assert path.read_bytes() == content
