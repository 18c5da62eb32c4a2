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


def run_quietly(config, monkeypatch, seconds, has_reading):
    """Run for `seconds`. `has_reading(now_s, slot)` says whether an exit point receives readings in that second.

    The history polls at its shortest regular interval, also while the output is idle.
    """
    now_s = 0
    clock = SimpleNamespace(**vars(time) | {"monotonic": lambda: now_s, "time": lambda: START_S + now_s})

    async def run():
        nonlocal now_s
        while now_s < seconds:
            if now_s % follower.POLL_S == 0:
                assert await history.update()
            now_s += 1
            for slot, writer in enumerate(writers):
                if has_reading(now_s, slot):
                    writer.perform(AppendOutput(now_s, matched(3 * now_s), False))
                    writer.flush()
                writer._log.keep_alive()
                writer._seal_step(False, False)

    for module in (output_writer, follower, listing):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(OutputWriter, "_guarded", lambda *_: None)  # the clock does the threads' work
    with contextlib.ExitStack() as stack:
        writers = [OutputWriter(config, slot, Claim("run", 1), emit=lambda _: None, failed=print) for slot in (0, 1)]
        history = public_history(config, ["n"])
        for one in (*writers, history):
            stack.callback(one.close)
        asyncio.run(run())
