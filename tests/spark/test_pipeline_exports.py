"""The aggregates reach PostgreSQL and the broker from tables in a folder and on S3, also after a long outage."""

import asyncio

import pytest

from actors.services.pipeline.places import settings_of
from actors.services.pipeline.postgres import PostgresCopy
from actors.services.pipeline.publishing import AggregatePublisher
from cluster.config.pipeline import TableSettings
from cluster.spark.pipeline import delta
from tests.spark.support import Lake, aggregates, copied, logged
from tests.support.brokers.edge import edge_broker
from tests.support.output.s3 import no_ambient_credentials  # noqa: F401

pytestmark = pytest.mark.slow


class DyingPublisher(AggregatePublisher):
    async def _publish(self, *given):
        await super()._publish(*given)
        raise OSError("killed before the position was saved")


@pytest.fixture(params=["folder", "s3"])
def location(request, tmp_path):
    if request.param == "folder":
        return {"to": str(tmp_path / "lake")}
    s3, keys = request.getfixturevalue("s3"), tmp_path / "keys"
    keys.write_text(f"[default]\naws_access_key_id={s3.access_key}\naws_secret_access_key={s3.secret_key}\n")
    to = f"s3://city/{tmp_path.name}"
    return {"to": to, "endpoint": s3.endpoint, "region": "us-east-1", "credentials_file": str(keys)}


def test_a_batch_is_published_once_although_its_version_has_expired(spark, location, store_url, tmp_path, monkeypatch):
    for name in ("logRetentionDuration", "deletedFileRetentionDuration"):
        monkeypatch.setitem(delta.PROPERTIES, f"delta.{name}", "interval 0 hours")
    monkeypatch.setitem(delta.PROPERTIES, "delta.checkpointInterval", "1")
    lake = Lake(spark, tmp_path)

    def load(station):
        lake.publish({"station": station, "no2": 1})
        lake.start(air=TableSettings(every=("1h",), publish=True))  # a new pipeline vacuums in its first round
        lake.run()

    def export(config):
        lake.to = settings_of(config).to
        load("first")
        with pytest.raises(OSError, match="killed"):
            DyingPublisher(config).send("air_1h")
        load("second")
        AggregatePublisher(config).send("air_1h")
        copy = PostgresCopy(config)
        copy.send("air_1h")
        copy._connection.close()

    async def serve():
        pipeline = location | {"postgres": {"url": store_url}}
        async with edge_broker(tmp_path / "broker", pipeline=pipeline) as broker:
            await asyncio.to_thread(export, broker.config)
        return broker.config

    assert [one["key"] for one in logged(asyncio.run(serve()))] == ["first", "second"]
    assert copied(store_url, "air_1h") == aggregates(lake.to, "air_1h")
