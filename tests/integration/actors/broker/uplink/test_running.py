"""The start of an uplink's shell."""

import asyncio
import threading
from contextlib import closing

import pytest

from actors.broker.uplink import running
from actors.broker.uplink.outbox_file import OutboxFile
from tests.support.conversation import conversation


@conversation
async def test_a_start_that_is_cancelled_closes_the_outbox(tmp_path, monkeypatch):
    is_open, may_go_on, stores = threading.Event(), threading.Event(), []

    def slow_uplink(store, *_parts, **_options):
        stores.append(store)  # so that no finalizer closes it
        is_open.set()
        may_go_on.wait()

    monkeypatch.setattr(running, "Uplink", slow_uplink)
    unused = dict.fromkeys(("source", "source_dialer", "destination", "destination_dialer", "privacy"))
    start = asyncio.create_task(running.running_uplink(tmp_path / "outbox.db", None, None, **unused).__aenter__())
    await asyncio.to_thread(is_open.wait)
    start.cancel()
    may_go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await start
    with closing(OutboxFile(tmp_path / "outbox.db")) as again:  # an open outbox is locked
        assert not again.damage
