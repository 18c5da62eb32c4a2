"""The history's journal changes no answer, loses nothing, and keeps the writes of a quiet fleet small."""

import asyncio
import contextlib
import random
import shutil
import struct
from pathlib import Path

import pytest

from actors.services.web.history import index, journal
from actors.services.web.history.devices import crossings_of, past_of, track_of
from actors.services.web.history.follower import _Additions
from actors.services.web.history.timelines import Timeline
from actors.services.web.history.tracks import Offer
from actors.services.web.portal.series import Bounds
from cluster.output.disk import LocalDisk
from tests.support.output.erasing import erase
from tests.support.web.history import (
    ACCEPTED_US,
    START,
    config_of,
    merge_journal,
    public_history,
    reading,
    values,
    write,
)

DAY_MS = index.DAY_MS
OFFER = Offer("with t", "all", ["t"], ["door"], {})


def random_batch(rng, now_ms):
    """Return late, repeated and far too old values, in batches of which a few bypass the journal."""
    additions = _Additions()
    for station in rng.sample("abc", rng.randint(1, 3)):
        end_ms = now_ms - rng.choice([0] * 12 + [DAY_MS // 2, 3 * DAY_MS])
        times = [end_ms - 600_000 * rng.randrange(60) for _ in range(rng.choice([1] * 9 + [3, 90]))]
        place = rng.choice([(None, None), (rng.randint(1, 80), 1)])
        additions.readings[station, "t"] = index.NewReadings(place, {one: rng.randint(0, 9) for one in times})
        additions.reports[Timeline("state", "door", station)] = {one: rng.random() < 0.3 for one in times}
        way = Timeline("position", rng.choice(["with t", "with t", "other", "alone"]), station)
        additions.reports[way] = {one: (rng.randint(1, 3), 1) for one in times}
    return additions


def answers(path, now_ms, after_ms):
    """Each query has its own transaction, so that none profits from what another has merged."""
    queries = [
        lambda found: past_of(found, "t", DAY_MS, 20, OFFER),
        lambda found: past_of(found, "door", DAY_MS, 20, OFFER),
        lambda found: crossings_of(found, "t", {"a": Bounds(2, 8)}, now_ms, 99),
        lambda found: found.readings(found.series("b", "t"), 0, now_ms),
        lambda found: found.hours(found.series("c", "t"), 0, now_ms + DAY_MS),
        lambda found: track_of(found, "a", 30, None, OFFER),
    ]
    for query in queries:
        with index.transaction(path, after_ms=after_ms) as found:
            yield query(found)


@pytest.mark.parametrize("seed", range(3))
def test_answers_equal_those_of_an_index_without_a_journal(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(journal, "BATCHES_MAX", 12)
    rng, now_ms = random.Random(seed), 100 * DAY_MS
    journalled, direct = tmp_path / "journalled", tmp_path / "direct"
    for path in (journalled, direct):
        index.prepare(path, ["t"])
    batch_counts = []
    for step in range(40):
        now_ms += 600_000 * rng.choice([1, 2, 3, 40])
        batch = random_batch(rng, now_ms)
        with index.transaction(journalled, writes=True) as found:
            batch.save(found, (), 2)
            batch_counts += found.database.execute("select count(*) from batch").fetchone()
        with index.transaction(direct, writes=True) as found:
            found.merge()
            batch.save(found, (), 2)
        if step % 3 == 0:
            after_ms = rng.choice([None, now_ms - DAY_MS // 3])
            assert list(answers(journalled, now_ms, after_ms)) == list(answers(direct, now_ms, after_ms)), step
    assert max(batch_counts) == 12


async def test_the_journal_outlasts_the_output_and_the_process(tmp_path):
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        for number in range(3):
            write(tmp_path, [reading(number, number)])
            await history.catch_up()
    shutil.rmtree(tmp_path / "output")
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        assert await values(history) == [0, 1, 2]


@contextlib.asynccontextmanager
async def followed(folder, quantities):
    with contextlib.closing(public_history(config_of(folder), quantities)) as history:
        following = asyncio.create_task(history.follow())
        try:
            yield history
        finally:
            following.cancel()
            await asyncio.wait([following])


async def test_no_file_keeps_an_erased_value_of_a_former_journal(tmp_path):
    def is_stored():
        return any(struct.pack(">d", 1234.5678) in file.read_bytes() for file in tmp_path.glob("history/*.sqlite*"))

    write(tmp_path, [reading(0, 1234.5678), *(reading(0, 1.5, f"s{number}") for number in range(900))])
    async with followed(tmp_path, ["no2"]) as history:
        assert await history.becomes_current(60)
        merge_journal(tmp_path)
        assert is_stored()
        erase(LocalDisk(tmp_path / "output"), "Retiro", until_us=ACCEPTED_US)
        assert await history.becomes_current(60)
        assert not is_stored()


@pytest.mark.parametrize("harm", [Path.unlink, lambda path: path.write_bytes(b"damaged" * 1_000)])
async def test_a_file_that_is_lost_while_it_is_kept_open_is_rebuilt(tmp_path, harm):
    async with followed(tmp_path, ["no2"]) as history:
        for number in range(3):
            write(tmp_path, [reading(number, number)])
            assert await history.becomes_current(60)
            assert [one.value for one in (await history.chart("Retiro", "no2", 1)).points] == [*range(number + 1)]
            harm(next(tmp_path.glob("history/*.sqlite")))


async def test_a_round_of_a_quiet_fleet_changes_few_pages_and_a_chart_none(tmp_path):
    def pages():
        content = path.read_bytes()
        return {(at, content[at : at + 4096]) for at in range(0, len(content), 4096)}

    write(tmp_path, [reading(second, 1.5, f"s{number}") for number in range(40) for second in range(250)])
    async with followed(tmp_path, ["no2"]) as history:
        assert await history.becomes_current(60)
        (path,) = tmp_path.glob("history/*.sqlite")
        before, shared_memory = pages(), Path(f"{path}-shm").stat().st_ino
        write(tmp_path, [reading(300, 2.5, f"s{number}") for number in range(40)])
        assert await history.becomes_current(60)
        assert len(pages() - before) <= 8
        before = pages()
        assert (await history.chart("s7", "no2", 1)).points[-1].value == 2.5
        assert (pages(), Path(f"{path}-wal").stat().st_size) == (before, 0)
        assert Path(f"{path}-shm").stat().st_ino == shared_memory


async def test_what_has_expired_leaves_the_file_of_a_station_that_never_fills_the_journal(tmp_path):
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        for day in (0, 20, 40):  # `raw_days` is 31
            write(tmp_path, [reading(day * 86_400, day)], accepted_us=ACCEPTED_US + day * DAY_MS * 1000)
            await history.catch_up()
    with contextlib.closing(index.connect(next(tmp_path.glob("history/*.sqlite")))) as database:
        for table in ("reading", "report"):
            times = database.execute(f"select time from {table} union all select time from new_{table}")
            assert [(time_ms - START * 1000) // DAY_MS for (time_ms,) in times] == [20, 40]
