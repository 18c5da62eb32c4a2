"""Publishes each new or corrected aggregate to the broker once.

The range of versions is saved beside the tables before its rows are published. After a kill, the same range gives the
same rows with the same instance and sequence numbers, and the broker discards those that it already has. The vacuum
keeps the range's last version until it has been published.
"""

import asyncio
import secrets
from collections.abc import Iterator

import msgspec
import pyarrow as pa

from actors.broker.clients.service_login import internal_client
from actors.services.pipeline.places import settings_of
from cluster.config import Config
from cluster.output.disk import open_disk, write_whole
from cluster.spark.pipeline.changes import PUBLISHED, Changes, Published, read_changes, read_published
from cluster.spark.pipeline.muting import without_muted
from cluster.spark.publishing import as_published


class AggregatePublisher:
    def __init__(self, config: Config) -> None:
        self._config = config
        self._to = settings_of(config).to
        self._lake = open_disk(self._to)

    def send(self, name: str) -> None:
        """Publish the changes of the aggregates `name`. Raises KittiwakeError, or an error of the storage."""
        saved = read_published(self._lake, name) or Published(secrets.randbits(63))
        while (changes := read_changes(self._to, name, saved.done, saved.pending)) and changes.position != saved.done:
            if saved.pending not in (None, changes.position):  # other rows must not get the same sequence numbers
                saved = Published(secrets.randbits(63), done=saved.done)
            is_repeated = saved.pending is not None  # an earlier attempt at this range was interrupted
            saved.pending = changes.position
            self._save(name, saved)
            count = asyncio.run(self._publish(name, changes, saved))
            saved = Published(saved.instance, saved.next_sequence + count, changes.position)
            self._save(name, saved)
            if not is_repeated:  # a repeated range may not reach the present
                return

    def _save(self, name: str, published: Published) -> None:
        write_whole(self._lake, PUBLISHED, f"{name}.json", msgspec.json.encode(published))

    async def _publish(self, name: str, changes: Changes, saved: Published) -> int:
        async with internal_client(
            self._config, f"pipeline/{name}", instance=saved.instance, first_sequence=saved.next_sequence
        ) as client:
            tables = (as_published(batch, name) for batch in _with_unix_times(changes))
            return sum([await client.publish_many(table, ack="stored") for table in tables])


def _with_unix_times(changes: Changes) -> Iterator[pa.RecordBatch]:
    """Yield the rows with `start` in seconds, because a wrong clock's day can be outside the range of `datetime`."""
    for batch in changes._replace(replaced_us=None).batches():  # subscribers already have the unchanged rows
        if not len(batch := without_muted(batch, changes.muted)):
            continue
        seconds = batch["start"].cast(pa.timestamp("s", "UTC")).cast(pa.int64())
        yield batch.set_column(batch.schema.get_field_index("start"), "start", seconds)
