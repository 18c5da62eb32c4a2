"""Tests of matched output: rows, segments, the reader, client names, and the commands that inspect a log."""

import json
import random
import sys
from pathlib import Path
from typing import Any

import fsspec
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.dataset as ds
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from cluster.connection_point.routing.client_names import NAMES_PER_MESSAGE, ClientNames
from cluster.helpers.timestamps import iso_text
from cluster.messages import CONNECTION_POINT, EXIT_POINT, NameClients, Peer, Send
from cluster.output.disk import LocalDisk, open_disk
from cluster.output.errors import OutputError
from cluster.output.manifest import Claim
from cluster.output.reader import open_log
from cluster.output.remote_disk import RemoteDisk
from cluster.output.rows import Value, attributes_of, table_of
from cluster.output.schema import SCHEMA, date_of
from cluster.output.segments import encode_segment
from cluster.output.slot_writer import SlotWriter
from tests.support.output.commands import START_US, kittiwake, row
from tests.support.output.written_rows import write_rows

VALUES: tuple[Value, ...] = (
    *(0, -1, 2**53 + 1, 2**63, 2**64 - 1, -(2**63), 10**19),
    *(0.0, -0.0, 0.1, 1e308, 5e-324, float(2**53)),
    *("", "Plaza de España", "\u0000", "𝄞", "a" * 300),
    *(True, False, None),
)


def test_attributes_come_back_exactly(tmp_path: Path) -> None:
    rng = random.Random(1)
    rows = [row(number, {f"a{at}": rng.choice(VALUES) for at in range(rng.randint(0, 9))}) for number in range(200)]
    write_rows(LocalDisk(tmp_path), 3, rows)
    log = open_log(tmp_path)
    tables = list(log.rows(3, 0, 200))
    assert all(table.schema == SCHEMA for table in tables)
    found = sorted((one for table in tables for one in table.to_pylist()), key=lambda one: one["offset"])
    for given, read in zip(rows, found, strict=True):
        back = attributes_of(read)
        assert back == given.attributes
        assert {name: type(value) for name, value in back.items()} == {
            name: type(value) for name, value in given.attributes.items()
        }
        assert repr([back[name] for name in sorted(back)]) == repr(
            [given.attributes[name] for name in sorted(given.attributes)]
        )
        assert (int(read["instance"]), read["sequence"], read["slot"]) == (2**64 - 1, given.sequence, 3)
        assert (read["time_published"] is None) == (given.time_published_us is None)
        assert (read["subscriptions"], read["clients"]) == ([4, 5], ["lab"])


def test_midnight_parts_segments_and_plain_parquet_readers_see_the_day(tmp_path: Path) -> None:
    added = write_rows(LocalDisk(tmp_path), 0, [row(number) for number in range(20)])
    days = [one.date for one in added]
    assert days == ["2017-07-13", "2017-07-14"] == [date_of(one.time_first_us) for one in added]
    assert [(one.first, one.last) for one in added] == [(0, 9), (10, 19)]
    whole = ds.dataset(tmp_path, partitioning="hive").to_table()
    assert sorted(whole.column("date").to_pylist()) == [day for day in days for _ in range(10)]


def test_offsets_go_on_and_slots_are_apart(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    for slot, count in ((2, 5), (7, 3), (2, 4)):
        write_rows(disk, slot, [row(number) for number in range(count)])
    log = open_log(tmp_path)
    assert log.slots() == {2: (0, 9), 7: (0, 3)}
    assert [(one.slot, one.first) for one in log.segments()] == [(2, 0), (2, 5), (7, 0)]
    assert [one.first for one in log.segments(2, 5)] == [5]
    assert [one.first for one in log.segments(2, 0, 5)] == [0]
    (segment,) = log.segments(7)
    found = log.read(segment, ["sequence"], pc.field("offset") > 0)
    assert found.to_pydict() == {"sequence": [2, 3]}


def test_any_pyarrow_or_fsspec_file_system_will_do(tmp_path: Path) -> None:
    """Segments and manifests go to the given file system. Write-ahead files stay on the local disk."""
    place = f"memory://test-{tmp_path.name}/output"
    disk = open_disk(place)
    assert isinstance(disk, RemoteDisk)
    for _ in range(2):
        writer = SlotWriter(disk, LocalDisk(tmp_path), 1, Claim("run", 1))
        writer.seal_all()
        writer.close()
        write_rows(disk, 1, [row(number) for number in range(3)])
    assert open_log(place).slots() == {1: (0, 6)}
    assert not any(name.startswith("wal-") for name in disk.names("_kittiwake/slot-00001"))
    assert open_disk(f"file://{tmp_path}").names("") == LocalDisk(tmp_path).names("")


class Remembering(MemoryFileSystem):
    """An fsspec file system that caches directory listings, as object store file systems do by default."""

    protocol = "remembering"

    def find(self, path: str, *arguments: Any, **options: Any) -> Any:
        if path in self.dircache:
            return self.dircache[path]
        found = super().find(path, *arguments, **options)
        self.dircache[path] = found
        return found


def test_who_follows_a_log_on_an_object_store_sees_what_others_add(tmp_path: Path) -> None:
    fsspec.register_implementation("remembering", Remembering, clobber=True)
    place = f"remembering://test-{tmp_path.name}/output"
    disk = open_disk(place)
    write_rows(disk, 1, [row(0)])
    log = open_log(place)
    assert disk.names("_kittiwake/slot-00001") != []
    write_rows(disk, 1, [row(1)])
    log.refresh()
    assert log.slots() == {1: (0, 2)}
    assert [len(table) for table in log.rows(1, 0, 2)] == [1, 1]


def test_the_path_of_a_file_uri_is_decoded(tmp_path: Path) -> None:
    place = tmp_path / "a b%é"
    write_rows(LocalDisk(place), 1, [row(0)])
    for uri in (place.as_uri(), place.as_uri().replace("file://", "file://localhost"), f"file://{tmp_path}/a b%25é"):
        assert open_log(uri).slots() == {1: (0, 1)}
        assert json.loads(kittiwake("tail", uri).output)["offset"] == 0


def test_a_folder_without_a_log_is_reported(tmp_path: Path) -> None:
    with pytest.raises(OutputError, match="no matched output"):
        open_log(tmp_path)


@pytest.mark.full
def test_writing_does_not_load_pandas() -> None:
    """Importing pandas would block the exit point for a second or more."""
    import subprocess

    code = (
        "import sys\n"
        "from cluster.output.rows import Row, table_of\n"
        "from cluster.output.segments import by_day, encode_segment\n"
        "table = table_of(0, [Row(0, 0, 'p', 0, 0, None, 0, 0, {'a': 1, 'b': 'x', 'c': 1.5}, [0], [''])])\n"
        "[encode_segment([one]) for _, one in by_day(table)]\n"
        "assert 'pandas' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_an_empty_column_is_one() -> None:
    table = table_of(0, [row(0, {})])
    assert table.column("numbers").to_pylist() == [[]]
    data = encode_segment([table])
    assert pa.parquet.read_table(pa.BufferReader(data)).num_rows == 1


# Names ------------------------------------------------------------------------------------------------------------


def test_exit_points_are_sent_names_once_and_all_of_them_when_they_are_new() -> None:
    naming = ClientNames(True)
    out: list[Any] = []
    first, second = Peer(EXIT_POINT, 0), Peer(EXIT_POINT, 1)
    naming.lane_up(first, out)
    naming.lane_up(Peer(CONNECTION_POINT, 3), out)
    naming.name(7, "lab")
    naming.name(7, "lab")
    naming.flush(out)
    naming.flush(out)
    assert out == [Send(first, NameClients([(7, "lab")], []))]
    out.clear()
    naming.lane_up(second, out)
    assert out == [Send(second, NameClients([(7, "lab")], []))]
    out.clear()
    naming.lane_down(first)
    naming.end(7)
    naming.end(8)
    naming.flush(out)
    assert out == [Send(second, NameClients([], [7]))]
    for number in range(NAMES_PER_MESSAGE + 1):
        naming.name(number, str(number))
    out.clear()
    naming.flush(out)
    assert [len(one.message.names) for one in out] == [NAMES_PER_MESSAGE, 1]


# The command ------------------------------------------------------------------------------------------------------


def test_ls_tail_verify_and_compact(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    for first in (0, 4, 8):
        rows = [row(first + number, {"n": number, "s": "", "big": 2**64 - 1}) for number in range(4)]
        write_rows(disk, 2, [one._replace(time_accepted_us=START_US) for one in rows])
    listed = kittiwake("ls", tmp_path)
    assert listed.exit_code == 0
    assert listed.output.count(".parquet") == 3
    assert "slot 2: offsets 0 up to before 12" in listed.output
    as_json = [json.loads(line) for line in kittiwake("ls", tmp_path, "--json").output.splitlines()]
    assert [one["first"] for one in as_json] == [0, 4, 8]
    shown = [json.loads(line) for line in kittiwake("tail", tmp_path, "-n", 2).output.splitlines()]
    assert [one["offset"] for one in shown] == [10, 11]
    assert shown[1]["attributes"] == {"n": 3, "s": "", "big": 2**64 - 1}
    assert shown[1]["time_accepted"].endswith("+00:00")
    assert "12 rows in 3 segments, 0 problems" in kittiwake("verify", tmp_path).output
    done = kittiwake("compact", tmp_path)
    assert "slot 2: 0 rows sealed, 3 segments are 1" in done.output
    assert kittiwake("verify", tmp_path).output == "12 rows in 1 segment, 0 problems\n"
    (path,) = tmp_path.glob("date=*/*.parquet")
    data = bytearray(path.read_bytes())
    data[100] ^= 1
    path.write_bytes(data)
    found = kittiwake("verify", tmp_path)
    assert found.exit_code == 1
    assert "its checksum is" in found.output
    assert path.name in found.output


def test_a_slot_that_is_written_is_left_alone(tmp_path: Path) -> None:
    disk = LocalDisk(tmp_path)
    write_rows(disk, 2, [row(0)])
    with disk.try_lock("_kittiwake/slot-00002/owner") or pytest.fail("nobody has it"):
        assert "written by a running exit point" in kittiwake("compact", tmp_path).output


def test_what_is_not_there_is_an_error_of_one_line(tmp_path: Path) -> None:
    config = tmp_path / "config.yaml"
    config.write_text(json.dumps({"data_directory": str(tmp_path)}))
    for arguments, words in (
        *(([command, str(tmp_path / "gone")], "no matched output") for command in ("ls", "tail", "verify", "compact")),
        (["verify", "--config", str(config)], "output.path: is not set"),
    ):
        result = kittiwake(*arguments)
        assert result.exit_code == 1
        assert words in result.output + str(result.stderr if result.stderr_bytes else "")


@pytest.mark.full
def test_tail_selects_by_filter_and_time(tmp_path):
    rows = [row(number) for number in range(60)]
    rows[58] = row(58, {"n": 58, "condition": "warm"})._replace(publisher="condition/warm")
    for first in (0, 20, 40):
        write_rows(LocalDisk(tmp_path), 0, rows[first : first + 20])

    def shown(*options):
        result = kittiwake("tail", tmp_path, *options)
        assert result.exit_code == 0, result.output
        return [json.loads(line)["attributes"]["n"] for line in result.output.splitlines()]

    since = iso_text(START_US + 35_000_000)
    assert shown() == list(range(50, 60))
    assert shown("-n", 0) == shown("--since", "1h") == shown("--filter", "n < 0") == []
    assert shown("--filter", "n < 30") == list(range(20, 30))
    assert shown("--filter", "n in (1, 2, 25, 59)", "-n", 3) == [2, 25, 59]
    assert shown("--filter", "n > 56") == [57, 59]
    assert shown("--filter", "condition == 'warm' or n == 3") == [3, 58]
    assert shown("--since", since) == list(range(35, 60))
    assert shown("--since", since, "--filter", "n < 38", "-n", 5) == [35, 36, 37]
    for options, words in ((("--filter", "n >"), "^"), (("--since", "yesterday"), "a duration such as 24h")):
        result = kittiwake("tail", tmp_path, *options)
        assert (result.exit_code, words in result.output) == (1, True)
