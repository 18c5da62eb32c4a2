"""The process that runs the trials of one checkout, with that checkout's Python, SDK and commands.

It reads a `Request` from each line of its input, and writes a `Reply`. A server starts when a case first needs it, and
stops at the end of the input. The code of the cases must therefore import only what older checkouts have too.
"""

import asyncio
import contextlib
import gc
import random
import sys
import tempfile
import traceback
from pathlib import Path

import msgspec

from bench.common.process import run
from bench.wide.case import Place, Sample, Server, Trial
from bench.wide.table import CASES

TRIAL_LIMIT_S = 300.0
"""A trial has failed after this time, in addition to the duration of a case with a fixed rate."""
WARM_UP_SCALE = 0.1


class Request(msgspec.Struct):
    case: str
    round: int
    """Round 0 is the warm-up, which is smaller."""
    seed: int
    scale: float
    seconds: float | None


class Reply(msgspec.Struct):
    sample: Sample = {}
    error: str = ""


class _Runner:
    def __init__(self, checkout: Path, stack: contextlib.AsyncExitStack) -> None:
        self._checkout = checkout
        self._stack = stack
        self._servers: dict[str, Server] = {}

    async def _server(self, request: Request) -> Server:
        setup = CASES[request.case].setup
        if setup.name not in self._servers:
            folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(prefix="kittiwake-wide-")))
            place = Place(folder, self._checkout, random.Random(f"{request.seed} {setup.name}"), request.scale)
            self._servers[setup.name] = await self._stack.enter_async_context(setup.start(place))
        return self._servers[setup.name]

    async def run_trial(self, request: Request) -> Sample:
        case = CASES[request.case]
        rng = random.Random(f"{request.seed} {request.round} {case.name}")
        scale = request.scale if request.round else request.scale * WARM_UP_SCALE
        arguments = dict(case.arguments)
        if "seconds" in arguments:
            arguments["seconds"] = (request.seconds or arguments["seconds"]) * scale
        async with asyncio.timeout(TRIAL_LIMIT_S * max(scale, 1) + arguments.get("seconds", 0)):
            trial = Trial(await self._server(request), rng, scale)
            gc.collect()
            async with trial.cleanup:
                await case.run(trial, **arguments)
            await trial.settle()  # or its cleanup would run beside the next trial
        return trial.sample()


async def _serve(checkout: Path) -> None:
    gc.freeze()
    async with contextlib.AsyncExitStack() as stack:
        runner = _Runner(checkout, stack)
        while line := await asyncio.to_thread(sys.stdin.readline):
            try:
                reply = Reply(await runner.run_trial(msgspec.json.decode(line, type=Request)))
            except Exception as error:
                traceback.print_exc()
                reply = Reply(error=repr(error))
            print(msgspec.json.encode(reply).decode(), flush=True)


if __name__ == "__main__":
    run(_serve(Path(sys.argv[1])))
