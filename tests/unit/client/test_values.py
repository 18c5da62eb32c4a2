"""A Python value means the same in a publication, a filter, a context and a source."""

import enum
import time
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from uuid import UUID

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

from cluster.client.core.attributes import AttributePacker
from cluster.client.core.tables import pack_rows
from cluster.client.filters import filter_text
from cluster.errors import RejectedError
from cluster.helpers import log_once
from cluster.language.builder import F
from cluster.language.context import changed_context
from cluster.language.values import plain_value
from cluster.testing import LocalCluster
from tests.support.conversation import simulated

NOON, NOON_S = datetime(2025, 6, 1, 12, tzinfo=UTC), 1748779200.0
Door = enum.Enum("Door", {"OPEN": "open", "PAIR": (1, 2)})
Mixin = enum.Enum("Mixin", {"SHUT": "shut"}, type=str)  # its `str` is "Mixin.SHUT"
VALUES = [
    (NOON, NOON_S),
    (pd.Timestamp(NOON).tz_convert("Europe/Madrid"), NOON_S),
    (pa.scalar(NOON), NOON_S),
    *((np.datetime64("2025-06-01T12", unit), NOON_S) for unit in ("ns", "us", "10ms", "s", "h")),
    (np.datetime64("2025-06"), NOON_S - 43_200),
    (NOON.date(), "2025-06-01"),
    (NOON.time(), "12:00:00"),
    (timedelta(milliseconds=1500), 1.5),
    (pd.Timedelta("1500ms"), 1.5),
    (np.timedelta64(1_500_000_000, "ns"), 1.5),
    (np.timedelta64(2, "D"), 172_800.0),
    (np.float32(0.5), 0.5),
    (np.True_, True),
    (Decimal("2.5"), 2.5),
    (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
    (Door.OPEN, "open"),
    (Mixin.SHUT, "shut"),
]


@simulated
async def test_every_way_in_converts_alike():
    async with LocalCluster() as cluster, cluster.connect() as client, cluster.connect() as sensor:
        for value, plain in VALUES:
            await client.set_context(v=value)
            assert repr(client.context["v"]) == repr(plain)
            async with (
                await client.subscribe_many([F.v == value, F.v.in_([value]), "v == $v"]) as stream,
                await sensor.advertise(v=value) as source,
            ):
                await source.describe(detail=value)
                assert len(await sensor.sources(F.detail == plain).list()) == 1
                await source.publish()
                await sensor.publish({"v": value})
                for _ in range(2):
                    one = await anext(stream)
                    assert (repr(one.attributes), one.subscription_ids) == (repr({"v": plain}), stream.ids)


@pytest.mark.parametrize("gap", [pd.NA, pd.NaT, np.datetime64("NaT", "ns"), np.ma.masked, pa.scalar(None)], ids=repr)
def test_a_missing_value_is_null(gap):
    assert plain_value(gap) is None
    assert changed_context({"v": 1}, {"v": gap}) == {}


@pytest.mark.parametrize("value", [np.timedelta64(1, "M"), Door.PAIR, np.float32("nan")], ids=repr)
def test_a_value_without_a_plain_form_is_rejected(value):
    with pytest.raises(RejectedError, match="attribute 'v' is"):
        AttributePacker().pack({"v": value})


@pytest.fixture
def set_zone():
    with pytest.MonkeyPatch.context() as patch:
        yield lambda zone: (patch.setenv("TZ", zone), time.tzset())
    time.tzset()


@pytest.mark.filterwarnings("error")
def test_a_naive_datetime_keeps_its_meanings_and_is_logged_once_where_they_differ(set_zone, caplog, monkeypatch):
    naive, packer = NOON.replace(tzinfo=None), AttributePacker()
    inputs = [[{"t": naive}], *(make({"t": [naive]}) for make in (pd.DataFrame, pl.DataFrame, pa.table))]
    monkeypatch.setattr(log_once, "_logged", set())
    set_zone("UTC")
    assert plain_value(naive) == NOON_S
    assert "T12:00" in filter_text("true", {"since": naive})
    assert not caplog.messages
    set_zone("CEST-2")
    expected = [packer.pack({"t": NOON})]
    for rows in inputs:
        monkeypatch.setattr(log_once, "_logged", set())
        caplog.clear()
        assert list(pack_rows(rows, packer)) == list(pack_rows(rows, packer)) == expected
        (record,) = caplog.records
        assert (record.name, "was read as UTC" in record.message) == ("kittiwake", True)
        assert __file__ in record.stack_info
    assert "T10:00" in filter_text("true", {"since": naive})
    assert "was read as local time" in caplog.messages[1]
