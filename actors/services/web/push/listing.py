"""Lists and deletes phones for `kittiwake sink phones`. Only the sending web server writes their records."""

import asyncio
from collections.abc import Collection
from typing import Any

from yarl import URL

from actors.broker.clients.admin_client import open_admin
from actors.broker.storage.ngsi_key import ngsi_key
from actors.services.web.console.alarms.records import RecordStore
from actors.services.web.push.records import Phone, PushRecords
from cluster.config import Config
from cluster.errors import KittiwakeError

ATTEMPTS, PAUSE_S = 20, 0.5


async def list_phones(config: Config) -> list[dict[str, Any]]:
    """Describe the phones, without their addresses, keys and positions."""
    records = PushRecords(RecordStore(config), await ngsi_key(config), lambda: None)
    return [
        {
            "id": records.digest(one.address.endpoint),
            "user": one.owner.user or None,
            "host": URL(one.address.endpoint).host,
            "seen_s": one.seen_s,
            "failing_since_s": one.failing_since_s,
        }
        for one in await records.load(Phone)
    ]


async def delete_phones(config: Config, ids: Collection[str]) -> None:
    """Return when these phones are deleted. Raises KittiwakeError."""
    if unknown := set(ids) - {one["id"] for one in await list_phones(config)}:
        raise KittiwakeError(f"there is no phone {min(unknown)!r}; `kittiwake sink phones` lists the ids")
    admin = await asyncio.to_thread(open_admin, config)
    for _ in range(ATTEMPTS):  # the coordinator keeps only the latest request, and only in memory
        await admin._delete_phones(list(ids))
        await asyncio.sleep(PAUSE_S)
        if not (ids := set(ids) & {one["id"] for one in await list_phones(config)}):
            return
    raise KittiwakeError("the web server has not deleted the phones yet; see web.push in `kittiwake sink list`")
