"""Kills the coordinator on a real Ray cluster under traffic, and checks that its standby takes over."""

import asyncio
import os
import signal
from pathlib import Path

import pytest

from actors.broker.startup.run_files import read_run_file
from actors.launch import launch
from bench.common.process import is_actor, started_at
from cluster.config import ClientPort, Config, ProcessSettings, RaySettings
from cluster.errors import KittiwakeError
from tests.live.support import follows, pids, seen, stands_by
from tests.live.traffic import traffic
from tests.support.processes import PATIENT
from tests.support.waiting import WAIT_LIMIT_S, deadline

pytestmark = [
    pytest.mark.live,
    # Ray emits these warnings on import and at shutdown.
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


@pytest.mark.slow
def test_who_stands_by_takes_over_and_is_made_up_for(tmp_path: Path) -> None:
    config = Config(
        name="standby",
        data_directory=str(tmp_path),
        client_port=ClientPort(port=0),
        ray=RaySettings(spares=1),
        processes=ProcessSettings(placement="separate"),
        timing=PATIENT,
    )

    async def story() -> None:
        async with launch(config) as broker, traffic(broker) as made:
            # Ray reads its settings on import, so `launch` must import it first.
            from ray.exceptions import RayActorError

            from actors.broker.supervision.processes import actor_class, actor_options
            from actors.slice_actor import SliceActor

            first = await seen(broker, stands_by)
            waiting = first["coordinator"]["standby_pid"]
            assert is_actor(waiting)
            run = read_run_file(config)

            # An actor whose slice has stopped, and which the coordinator has not killed yet.
            orphan = actor_class(SliceActor).options(**actor_options("matcher-7-99", config, True)).remote(False)
            await orphan.free.remote()

            # Kill the coordinator: the standby takes over at the same address, and the slices keep running.
            os.kill(first["coordinator"]["pid"], signal.SIGKILL)
            second = await seen(broker, follows(first))
            assert second["coordinator"]["pid"] == waiting
            assert second["coordinator"]["incarnation"] == first["coordinator"]["incarnation"] + 1
            assert read_run_file(config) == run
            assert pids(second) == pids(first)
            assert second["metrics_address"] == first["metrics_address"]
            with pytest.raises(RayActorError):
                await asyncio.wait_for(orphan.last.remote(), WAIT_LIMIT_S)

            # The restarted process becomes the standby. A suspended coordinator is not replaced; traffic continues.
            second = await seen(broker, stands_by)
            pid = second["coordinator"]["pid"]
            started = started_at(pid)
            os.kill(pid, signal.SIGSTOP)
            try:
                trips = made.round_trips
                async with deadline():
                    while made.round_trips < trips + 5:
                        await asyncio.sleep(0.02)
                with pytest.raises(KittiwakeError, match="does not answer"):
                    await broker.status()
            finally:
                os.kill(pid, signal.SIGCONT)
            assert started_at(pid) == started
            again = await seen(broker, lambda status: True)
            assert again["coordinator"] == second["coordinator"]

            # Kill the standby: a new one starts, and the coordinator is unaffected.
            os.kill(second["coordinator"]["standby_pid"], signal.SIGKILL)
            gone = second["coordinator"]["standby_pid"]
            third = await seen(broker, lambda now: now["coordinator"].get("standby_pid", gone) != gone)
            assert third["coordinator"]["pid"] == pid

            # Kill a slice and the coordinator together.
            matcher = next(row["pid"] for row in third["members"] if row["layer"] == "matcher")
            os.kill(pid, signal.SIGKILL)
            os.kill(matcher, signal.SIGKILL)
            fourth = await seen(broker, lambda now: follows(third)(now) and matcher not in pids(now))
            assert fourth["coordinator"]["pid"] == third["coordinator"]["standby_pid"]

            # Kill both coordinator and standby: Ray restarts them, and one takes over.
            fourth = await seen(broker, stands_by)
            os.kill(fourth["coordinator"]["standby_pid"], signal.SIGKILL)
            os.kill(fourth["coordinator"]["pid"], signal.SIGKILL)
            await seen(broker, follows(fourth))
            assert (await broker.admin.scale(matchers=2, timeout_s=WAIT_LIMIT_S))["state"] == "done"
            trips = made.round_trips
            async with deadline():
                while made.round_trips < trips + 3:
                    await asyncio.sleep(0.02)

    asyncio.run(story())
