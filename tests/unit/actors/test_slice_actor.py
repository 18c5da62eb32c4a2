"""A slice's process, without Ray: it imports what its layer needs and can take a role before warm-up ends."""

import asyncio
import threading
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from actors import slice_actor as module
from actors.broker.runtime.following import ReplacedError
from actors.slice_actor import SliceActor
from cluster.config import Config
from cluster.errors import KittiwakeError
from cluster.messages import ACCESS_POINT, EXIT_POINT, MATCHER, Peer
from tests.support.conversation import conversation
from tests.support.waiting import deadline


class Loading:
    """A fake loader whose steps block until released. begun: steps in order. started: layers started."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun: list[str] = []
        self.leave = {name: threading.Event() for name in ("matcher", "output")}
        self.started: list[str] = []
        monkeypatch.setattr(module, "_load_matcher", lambda: self._load("matcher"))
        monkeypatch.setattr(module, "_load_output", lambda: self._load("output"))
        monkeypatch.setattr("actors.broker.runtime.host.start_role", self._start)
        self.failed: dict[str, Any] = {}
        self.clients = AsyncMock()
        self.prepared, self.left = Mock(), Mock()
        monkeypatch.setattr(module, "prepare_process", self.prepared)
        monkeypatch.setattr(module, "leave", self.left)

    def _load(self, name: str) -> None:
        self.begun.append(name)
        assert self.leave[name].wait(60)

    async def _start(self, peer: Peer, *_: object, created: Any, failed: Any, **__: object) -> None:
        self.started.append(peer.layer)
        self.failed[peer.layer] = failed
        created(Mock(stop=AsyncMock(), clients=self.clients))

    def start(self, actor: SliceActor, layer: str) -> asyncio.Task[None]:
        config = msgspec.json.encode(Config())
        place = ("127.0.0.1", 1)
        return asyncio.create_task(actor.start(Peer(layer, 0), 1, config, b"secret", place, "127.0.0.1", ""))

    async def reaches(self, *begun: str) -> None:
        async with deadline():
            while self.begun != list(begun):
                await asyncio.sleep(0)


@pytest.fixture
def loading(monkeypatch: pytest.MonkeyPatch) -> Loading:
    return Loading(monkeypatch)


def test_one_that_waits_loads_all_and_is_free(loading: Loading) -> None:
    @conversation
    async def story() -> None:
        actor = SliceActor(writes=True)
        warming = asyncio.create_task(actor.warm())
        await loading.reaches("matcher")
        assert await actor.free()
        for event in loading.leave.values():
            event.set()
        await warming
        assert loading.begun == ["matcher", "output"]
        await loading.start(actor, ACCESS_POINT)
        assert not await actor.free()
        assert loading.started == [ACCESS_POINT]

    story()


def test_one_that_is_taken_while_it_loads_waits_for_what_it_needs_alone(loading: Loading) -> None:
    @conversation
    async def story() -> None:
        actor = SliceActor(writes=True)
        warming = asyncio.create_task(actor.warm())
        await loading.reaches("matcher")
        await loading.start(actor, ACCESS_POINT)
        assert loading.started == [ACCESS_POINT], "at once"
        loading.leave["matcher"].set()
        await warming
        assert loading.begun == ["matcher"], "the rest is for others"

        matcher = SliceActor()
        loading.leave["matcher"].clear()
        warming = asyncio.create_task(matcher.warm())
        await loading.reaches("matcher", "matcher")
        starting = loading.start(matcher, MATCHER)
        await asyncio.sleep(0)
        assert loading.started == [ACCESS_POINT], "it needs what is being loaded"
        loading.leave["matcher"].set()
        await starting
        await warming
        assert loading.begun == ["matcher"] * 2
        assert loading.started == [ACCESS_POINT, MATCHER]

    story()


@pytest.mark.parametrize(
    ("layer", "writes", "loaded"),
    [
        (MATCHER, True, ["matcher"]),
        (ACCESS_POINT, True, []),
        (EXIT_POINT, True, ["output"]),
        (EXIT_POINT, False, []),
    ],
)
def test_one_that_never_waited_loads_what_its_layer_needs(
    layer: str, writes: bool, loaded: list[str], loading: Loading
) -> None:
    @conversation
    async def story() -> None:
        for event in loading.leave.values():
            event.set()
        await loading.start(SliceActor(writes), layer)
        assert loading.begun == loaded

    story()


@conversation
async def test_only_a_slice_that_raises_ends_a_shared_process(loading: Loading) -> None:
    actor = SliceActor()
    loading.leave["matcher"].set()
    for layer in (ACCESS_POINT, MATCHER, EXIT_POINT):
        await loading.start(actor, layer)
    loading.prepared.assert_called_once()
    await actor.stop(Peer(MATCHER, 0), 1)
    loading.failed[MATCHER](OSError("a late error of a stopped slice"))
    loading.failed[EXIT_POINT](ReplacedError("its Stop is late"))
    loading.left.assert_not_called()
    loading.failed[ACCESS_POINT](ZeroDivisionError())
    loading.left.assert_called_once()


@conversation
async def test_unread_client_sockets_delay_the_end_of_the_process_but_not_the_next_slice(loading: Loading) -> None:
    actor, has_read = SliceActor(), asyncio.Event()
    loading.clients.flushed = has_read.wait
    await loading.start(actor, ACCESS_POINT)
    await actor.stop(Peer(ACCESS_POINT, 0), 1)
    flushing = asyncio.create_task(actor.flushed())
    await loading.start(actor, EXIT_POINT)
    assert not flushing.done()
    has_read.set()
    await flushing


@conversation
async def test_a_slice_that_is_stopped_while_it_loads_does_not_start(loading: Loading) -> None:
    actor = SliceActor()
    starting = loading.start(actor, MATCHER)
    await loading.reaches("matcher")
    await actor.stop(Peer(MATCHER, 0), 1)
    loading.leave["matcher"].set()
    with pytest.raises(KittiwakeError, match="stopped while it started"):
        await starting
    assert loading.started == []


@conversation
async def test_a_process_of_another_release_starts_no_slice(loading):
    actor, config = SliceActor(), msgspec.json.encode(Config())
    with pytest.raises(KittiwakeError, match=r"but the cluster needs 0\.0\.1"):
        await actor.prepare(config, "0.0.1")
    with pytest.raises(KittiwakeError, match=r"but the cluster needs 0\.0\.1"):
        await actor.start(Peer(ACCESS_POINT, 0), 1, config, b"secret", ("127.0.0.1", 1), "127.0.0.1", "", "", "0.0.1")
    assert loading.started == []
