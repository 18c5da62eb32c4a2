"""Two exit points and the web page's history on a simulated clock, so that their requests can be counted."""

import asyncio
import contextlib
import time
from types import SimpleNamespace

from actors.broker.storage import output_writer
from actors.broker.storage.output_writer import OutputWriter
from actors.services.web.history import follower
from cluster.messages import AppendOutput
from cluster.output import listing
from cluster.output.manifest import Claim
from tests.support.output.writer_process import matched
from tests.support.web.history import public_history

START_S = 1_500_000_000


class _Over(Exception):
    pass


def run_quietly(config, monkeypatch, seconds, has_reading, each_second=lambda now_s, writers: None):
    """Run for `seconds`. `has_reading(now_s, slot)` says whether an exit point receives readings in that second."""
    now_s = 0
    clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: now_s, "time": lambda: START_S + now_s})

    async def sleep(delay_s):
        nonlocal now_s
        for _ in range(round(delay_s)):
            now_s += 1
            each_second(now_s, writers)
            for slot, writer in enumerate(writers):
                if has_reading(now_s, slot):
                    writer.perform(AppendOutput(now_s, matched(3 * now_s), False))
                    writer.flush()
                writer._log.keep_alive()
                writer._seal_step(False, False)
            if now_s == seconds:
                raise _Over

    for module in (output_writer, follower, listing):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(follower, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": sleep}))
    monkeypatch.setattr(OutputWriter, "_guarded", lambda *_: None)  # the clock does the threads' work
    with contextlib.ExitStack() as stack:
        writers = [OutputWriter(config, slot, Claim("run", 1), emit=lambda _: None, failed=print) for slot in (0, 1)]
        history = public_history(config, ["n"])
        for one in (*writers, history):
            stack.callback(one.close)
        with contextlib.suppress(_Over):
            asyncio.run(history.follow())
