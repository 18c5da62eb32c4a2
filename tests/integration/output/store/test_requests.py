"""A quiet cluster makes few requests to object storage, where each has a price."""

import uuid
from collections import Counter

import pytest

from actors.services.web import output
from actors.services.web.history import follower
from actors.services.web.history.index import HistoryIndex
from actors.services.web.output import open_output
from cluster.config import Config, OutputSettings, StoreSettings
from cluster.connection_point.past.cuts import CutRequests
from cluster.output.disk import open_disk
from cluster.output.errors import ObjectStorageError
from cluster.output.leases import Leases
from cluster.output.manifest import FOLDER, Claim
from cluster.output.slot_log import SlotLog
from cluster.output.tidying import FULL_SWEEP_S, SWEEP_S, Tidying, TidySettings
from tests.integration.output.store.quiet_cluster import run_quietly
from tests.support.mqtt.site import Site
from tests.support.output.commands import row
from tests.support.output.s3 import read_only_bucket
from tests.support.output.written_rows import write_rows

REQUESTS = {"upload": ["PUT"], "read": ["HEAD", "GET"], "remove": ["HEAD", "DELETE", "PUT"], "size": ["HEAD"]}
REQUESTS |= {"names": ["LIST"], "versions": ["LIST"]}
"""What pyarrow sends for each operation. After a delete, it writes a marker for the folder."""
S3 = OutputSettings(path="s3://city/matched", all=True)


@pytest.fixture
def requests(bucket, monkeypatch):
    counts = Counter()
    for name, kinds in REQUESTS.items():
        operation = getattr(bucket, name)
        monkeypatch.setattr(bucket, name, lambda *a, do=operation, kinds=kinds: (counts.update(kinds), do(*a))[1])
    return counts


@pytest.mark.full
@pytest.mark.parametrize(("rows_per_s", "most_per_minute"), [(3, 34), (0, 3)])
def test_a_quiet_cluster_makes_few_requests(rows_per_s, most_per_minute, requests, store_url, tmp_path, monkeypatch):
    """The 20 counted minutes include a compaction, the deletion of its inputs, and two sweeps."""
    config = Config(data_directory=str(tmp_path), store=StoreSettings(store_url), output=S3)
    monkeypatch.setattr(follower, "POLL_S", 5)  # only to save time

    def has_reading(now_s, _):
        if now_s == 60:
            requests.clear()
        return rows_per_s and now_s % 5 == 0

    run_quietly(config, monkeypatch, 21 * 60, has_reading)
    if rows_per_s:
        (index,) = (tmp_path / follower.HISTORY_FOLDER).glob("*.sqlite")
        assert [one.next for one in follower._run(index, HistoryIndex.positions).values()] == [20 * 12 * 3] * 2
    assert requests.total() / 20 <= most_per_minute, requests


def test_all_readers_of_the_web_process_share_a_listing_and_its_failure(bucket, requests):
    config = Config(output=S3)
    assert open_output(config) is None
    write_rows(bucket, 0, [row(0)])
    assert open_output(config).slots() == {0: (0, 1)}
    write_rows(bucket, 1, [row(0)])
    requests.clear()
    assert list(open_output(config, 3600).slots()) == [0]
    assert list(open_output(config).slots()) == [0, 1]
    bucket.is_down = True
    for max_age_s in (0, 3600):
        with pytest.raises(ObjectStorageError):
            open_output(config, max_age_s)
    assert requests == {"LIST": 2, "HEAD": 1, "GET": 1}


@pytest.mark.parametrize("scheme", ["memory", pytest.param("s3", marks=pytest.mark.slow)])
def test_the_listing_follows_a_manifest_that_grows_or_is_replaced(scheme, request):
    uri = f"memory://city/{uuid.uuid4().hex}"
    if scheme == "s3":
        s3 = request.getfixturevalue("s3")
        uri = f"s3://{s3.bucket}/{uuid.uuid4().hex}?endpoint_override={s3.endpoint}"
    config, disk = Config(output=OutputSettings(path=uri)), open_disk(uri)
    assert open_output(config) is None
    log = SlotLog(disk, 0, Claim("run", 1))
    for time_us in (1, 2):
        log.record_drop(time_us)
        assert open_output(config).manifest(0).lost_us == time_us
    log.record_drop(3)
    output._listings[uri].update()
    write_rows(disk, 0, [row(0)])  # deletes the listed manifest
    assert open_output(config, 3600).slots() == {0: (0, 1)}


def test_old_days_are_swept_once_a_day(bucket, requests):
    tidying = Tidying(SlotLog(bucket, 0, Claim("run", 1)), TidySettings())
    tidying.step(0)
    for day in range(10, 30):
        bucket.upload(f"date=2017-06-{day}/00000-0000000000000000-1.1.parquet", b"")
    requests.clear()
    tidying.step(SWEEP_S)
    assert (requests, tidying.pending_deletions) == ({"LIST": 4}, 2)  # one of them looks for erasures
    tidying.step(FULL_SWEEP_S)
    assert tidying.pending_deletions == 18


@pytest.mark.full
@pytest.mark.parametrize(("settings", "expected"), [(S3, 1), (OutputSettings(path="output", all=True), 6)])
def test_a_live_subscription_with_since_does_not_end_segments_early(settings, expected, monkeypatch):
    site, cuts, begin = Site(output=settings), [], CutRequests.begin
    site.device("historian", "where/exists topic since now/air/#")
    site.wait(1)
    monkeypatch.setattr(CutRequests, "begin", lambda self, **named: (cuts.append(1), begin(self, **named)))
    site.wait(65)
    assert len(cuts) == expected


def test_looking_for_a_probe_costs_one_cheap_request(monkeypatch):
    with read_only_bucket(monkeypatch) as (endpoint, kinds):
        Leases(open_disk(f"s3://city/matched?endpoint_override={endpoint}"), FOLDER, "key", {}).answer_probe()
    assert kinds == ["HEAD"]
