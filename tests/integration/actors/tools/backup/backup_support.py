"""The helpers that `test_backup.py` shares with other test modules."""

from cluster.client import connect


def login(broker, name, place=0, **options):
    return connect(broker.endpoints[place], user="boss", password="boss", client_id=f"boss/{name}", **options)


async def numbers_until_end(stream):
    found = []
    async for one in stream:
        if one.attributes["n"] < 0:
            break
        found.append(one.attributes["n"])
    return found
