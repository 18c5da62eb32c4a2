"""The helpers that `test_postgres.py` shares with other test modules."""

from actors.services.sinks.consumer import UndeliverableError
from actors.services.sinks.postgres import PostgresDestination
from cluster.config.sinks import PostgresSink
from tests.support.sinks import notification, query


def stored(url):
    return [n for (n,) in query(url, "SELECT n FROM r ORDER BY n")]


async def write(url, batch, session="s", table="r", columns=None, **options):
    """Write a batch, or each row alone if it is refused, and return the reasons for refused rows by position."""
    settings, rejected = PostgresSink(table, url, columns=columns or {"n": "bigint"}), {}
    async with PostgresDestination("a", settings, session, **options) as destination:
        try:
            await destination.write(batch)
        except UndeliverableError:
            for one in batch:
                try:
                    await destination.write([one])
                except UndeliverableError as error:
                    rejected[one.position] = str(error)
    return rejected


def batch(*limits, **more):
    return [notification(n, n=n, **more) for n in range(*limits)]
