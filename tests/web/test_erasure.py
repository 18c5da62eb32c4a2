"""The web page's indexes, which outlive the output's rows, lose an erased device and keep its later readings."""

import contextlib
import sqlite3

import msgspec
import pytest

from actors.services.web.console.alarms.history import AlarmLedger
from actors.services.web.history.erasing import _values_of
from actors.services.web.output import erased_devices
from actors.services.web.portal.alarm_log import AlarmResult
from actors.services.web.portal.positions import POSITION
from cluster.messages.erasures import ErasureRequest
from cluster.output.disk import LocalDisk
from cluster.output.manifest import slot_folder
from cluster.payloads.erasures import ErasedDevices
from cluster.users.document import Role
from cluster.users.permission import Permission
from tests.support.output.erasing import erase
from tests.support.output.rows import expire
from tests.support.web.history import ACCEPTED_US, config_of, merge_journal, public_history, reading, values, write


@pytest.mark.parametrize(("name", "keys"), [("Retiro", ("station",)), ("acme, Retiro", ("customer", "station"))])
async def test_the_history_loses_a_device_even_if_the_output_no_longer_has_its_rows(tmp_path, name, keys):
    write(tmp_path, [reading(0, 1, customer="acme"), reading(0, 5, "Sol")])
    write(tmp_path, [reading(3600, 2, customer="acme")], accepted_us=ACCEPTED_US + 1)
    write(tmp_path, [reading(7200, 3, customer="acme")], accepted_us=ACCEPTED_US + 2)
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        assert await values(history) == [1, 2, 3]
    expire(tmp_path / "output", 0, 2)
    erase(LocalDisk(tmp_path / "output"), name, until_us=ACCEPTED_US + 1, keys=keys)
    with contextlib.closing(public_history(config_of(tmp_path), ["no2"])) as history:
        assert (list(await history.past("no2", 86_400)), await history.fixes("Retiro")) == (["Sol"], [])
        assert await values(history) == [3]


KEYS = ("station", "sensor")


def sensors_history(folder, keys=KEYS):
    config = msgspec.structs.replace(config_of(folder), device_key=keys)
    return contextlib.closing(public_history(config, ["no2", "door"]))


def readings_of(sensor, number):
    """Return readings of which some have the same time as every other sensor's, and the first expires."""
    times = (-(40 + number) * 86_400, 0, 600 * number, 3600 + number)
    doors = (number == 2, False, True, True)
    return [
        reading(at, 10 * number + at % 7, sensor=sensor, lat=number + at / 1e7, door=door)
        for at, door in zip(times, doors, strict=True)
    ]


async def everything(history):
    await history.catch_up()
    charts = [await history.chart("Retiro", "no2", days) for days in (1, 60)]
    pasts = [await history.past(quantity, 86_400) for quantity in ("no2", "door", POSITION)]
    return charts, pasts, await history.track("Retiro", 60)


@pytest.mark.parametrize("sensors", ["ab", "ba", "b", "abc", "bac", "bca"])
@pytest.mark.parametrize("is_one_batch", [False, True])
async def test_a_shared_station_keeps_the_other_sensors_past(tmp_path, sensors, is_one_batch):
    """The history must equal one that has never had the readings of the erased sensor, "a"."""
    found = []
    for folder, included in ((tmp_path / "erased", sensors), (tmp_path / "never", sensors.replace("a", ""))):
        with sensors_history(folder) as history:
            for sensor in included:
                write(folder, readings_of(sensor, "abc".index(sensor) + 1))
                if not is_one_batch:
                    await history.catch_up()
            assert [list(one) for one in (await everything(history))[1]] == [["Retiro"]] * 3
            expire(folder / "output", 0, 4 * len(included))
            if folder.name == "erased":
                erase(LocalDisk(folder / "output"), "Retiro, a", until_us=ACCEPTED_US, keys=KEYS)
            found.append(await everything(history))
    assert found[0] == found[1]


@pytest.mark.parametrize("names", [("Retiro, a", "Retiro, b"), ("Retiro",)])
async def test_no_copy_of_a_shared_station_remains(tmp_path, names):
    write(tmp_path, [*readings_of("a", 1), *readings_of("b", 2)])
    with sensors_history(tmp_path) as history:
        await history.catch_up()
        for name in names:
            erase(LocalDisk(tmp_path / "output"), name, until_us=ACCEPTED_US, keys=KEYS[: name.count(",") + 1])
            await history.catch_up()
    (path,) = (tmp_path / "history").glob("*.sqlite")
    with contextlib.closing(sqlite3.connect(path)) as database:
        for table in ("series", "reading", "hour", "timeline", "report", "owner", "new_reading", "new_report"):
            assert database.execute(f"select * from {table}").fetchall() == [], table


async def test_readings_from_a_time_without_the_keys_may_be_the_erased_devices(tmp_path):
    for at, (sensor, keys) in enumerate([("b", KEYS), ("a", None), ("b", KEYS)]):
        write(tmp_path, [reading(3600 * at, at, sensor=sensor)])
        with sensors_history(tmp_path, keys) as history:
            assert await values(history) == [*range(at + 1)]
    expire(tmp_path / "output", 0, 3)
    erase(LocalDisk(tmp_path / "output"), "Retiro, a", until_us=ACCEPTED_US, keys=KEYS)
    with sensors_history(tmp_path) as history:
        assert await values(history) == [2]


async def test_a_history_of_0_26_keeps_everything_and_gets_a_format_that_0_26_refuses(tmp_path):
    write(tmp_path, readings_of("a", 1))
    with sensors_history(tmp_path, keys=None) as history:
        before = await everything(history)
    (path,) = (tmp_path / "history").glob("*.sqlite")
    merge_journal(tmp_path)
    with contextlib.closing(sqlite3.connect(path)) as database:
        for table in ("owner", "owner_key", "batch", "new_reading", "new_report"):
            database.execute(f"drop table {table}")
        database.execute("pragma user_version = 2")
    expire(tmp_path / "output", 0, 4)
    with sensors_history(tmp_path) as history:
        assert await history.track("Retiro", 60) == before[-1]  # before the migration
        assert await everything(history) == before
    with contextlib.closing(sqlite3.connect(path)) as database:
        assert database.execute("select slot, next from upto").fetchall() == [(0, 4)]
        assert database.execute("pragma user_version").fetchone() > (2,)


def test_another_customers_history_keeps_its_values_of_the_same_name():
    request = ErasureRequest(("acme, m7",), ("customer", "station"), 0)
    for user, station in (("acme", "m7"), ("bolt", None)):
        permission = Permission(user, "customer", Role(receive='customer == "{user}"'))
        assert _values_of("acme, m7", request, "station", permission).get("station") == station


def test_the_records_of_an_erased_devices_alarms_are_deleted():
    def result(station, what, at_s):
        payload = msgspec.msgpack.encode({"station": station})
        return AlarmResult("warm", station, what, at_s, at_s, at_s, at_s, payload=payload)

    ledger = AlarmLedger((), 10)
    for station in ("a", "b"):
        for at_s, what in enumerate(("entered", "left", "entered")):
            ledger.add(result(station, what, at_s), 0, may_repeat=False)
    ledger.erase(ErasedDevices([ErasureRequest(("a",), ("station",), 5 * 10**6)]))
    for at_s in (4, 6):
        ledger.add(result("a", "entered", at_s), 0, may_repeat=False)
    stored = sorted((one.first.key, one.first.at_s) for one in ledger.changes.values() if one)
    assert (
        stored == sorted((one.first.key, one.first.at_s) for one in ledger.alarms()) == [("a", 6), ("b", 0), ("b", 2)]
    )


def test_the_erased_devices_are_found_without_reading_a_manifest(tmp_path):
    assert not erased_devices(config_of(tmp_path))
    write(tmp_path, [reading(0, 1)])
    erase(LocalDisk(tmp_path / "output"), "Retiro", until_us=5)
    (manifest,) = (tmp_path / "output" / slot_folder(0)).glob("manifest-*")
    manifest.write_bytes(b"damaged")
    assert erased_devices(config_of(tmp_path)).untils_us == {("station",): {"Retiro": 5}}
