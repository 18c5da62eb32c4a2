"""Runs the pipeline's process for `up`, `edge`, `pipeline run`, or the coordinator of a detached cluster."""

import asyncio
import contextlib
from collections.abc import Callable

from actors.broker.process.child_process import ChildProcess
from cluster.config import Config
from cluster.helpers.installation import installed_name

NICENESS = 5
"""Spark uses every core that it can get, and must not delay notifications."""


def pipeline_process(config: Config, log: Callable[[str], None]) -> contextlib.AbstractAsyncContextManager[None]:
    """Return a context within which the pipeline's process is kept running."""
    return ChildProcess(
        "pipeline", [installed_name("actors.services.pipeline")], [config], log, niceness=NICENESS
    ).run()


def supervised_pipeline(config: Config, log: Callable[[str], None]) -> contextlib.AbstractAsyncContextManager[None]:
    """Like `pipeline_process`, but run nothing unless the configuration leaves a pipeline to the broker."""
    is_supervised = config.pipeline is not None and config.pipeline.supervised
    return pipeline_process(config, log) if is_supervised else contextlib.nullcontext()


async def run_until_cancelled(process: contextlib.AbstractAsyncContextManager[None]) -> None:
    async with process:
        await asyncio.Event().wait()
