"""An implausible retention leaves time to correct it."""

import pytest

from actors.broker.storage.output_writer import tidy_settings
from cluster.config import config_from
from cluster.output.disk import LocalDisk
from cluster.output.manifest import Claim
from cluster.output.slot_log import SlotLog
from cluster.output.tidying import Tidying
from tests.support.output.rows import NOON_US, append, readings


@pytest.mark.parametrize(
    ("limit", "age_s", "is_held"),
    [
        ({"retention_age_s": "6m"}, 86_400, True),
        ({"retention_bytes": 50}, 86_400, True),
        ({"retention_age_s": "6m"}, 400, False),
        ({"retention_age_s": "1h"}, 86_400, False),
    ],
)
def test_earlier_rows_outlast_an_implausible_retention_by_ten_minutes(tmp_path, limit, age_s, is_held):
    append(tmp_path, 0, readings(0, 5))
    log, now_s = SlotLog(LocalDisk(tmp_path), 0, Claim("run")), NOON_US / 1e6 + age_s
    tidying = Tidying(log, tidy_settings(config_from({"output": {"path": "output", **limit}})))
    for waited_s in (0, 599):
        tidying.step(now_s + waited_s)
        assert bool(log.manifest.segments) == is_held
    tidying.step(now_s + 600)
    assert (log.manifest.segments, sum(one.rows for one in tidying.first_expired)) == ({}, 5)
