"""One pool of spare processes for each machine, so that a slice can take over a spare where it is placed.

The pools are independent: a machine that has gone silent holds up no other machine's spares.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from actors.broker.process.tasks import Tasks
from actors.broker.supervision.spares import Spares, node_of

CLOSE_S = 5.0
"""How long a stopping cluster waits for Ray to confirm that the spares are killed."""


def _by_node(spares: Iterable[tuple[str, Any]]) -> dict[str, list[tuple[str, Any]]]:
    by_node: dict[str, list[tuple[str, Any]]] = {}
    for name, actor in spares:
        by_node.setdefault(node_of(name), []).append((name, actor))
    return by_node


class SparePools:
    """The pools of spare processes by Ray node id. The id "" stands for any node.

    Args:
        count: The size of the pool for any node. Pools for particular nodes are sized by `resize`.
        make: Creates an actor with the given name on the given node. Blocking.

    The other arguments are those of `Spares`.
    """

    def __init__(
        self,
        count: int,
        incarnation: int,
        make: Callable[[str, str], Any],
        kill: Callable[[Any], None],
        calm: Callable[[], bool],
        first: Iterable[tuple[str, Any]] = (),
    ) -> None:
        self._created = 0
        started = _by_node(first)

        def new_pool(node: str, count: int) -> Spares:
            self._created += 1  # a node's next pool must not reuse the names of spares that became slices
            tag = f"{incarnation}.{self._created}"
            return Spares(count, tag, lambda name: make(name, node), kill, calm, started.pop(node, ()), node)

        self._new_pool = new_pool
        self._anywhere = Spares(count, incarnation, lambda name: make(name, ""), kill, calm, started.pop("", ()))
        self._pools = {node: new_pool(node, 0) for node in list(started)}
        self._closing = Tasks()
        self._is_open = False

    def on(self, node: str) -> int:
        """Return the number of fully loaded spares on a node."""
        return self._pools[node].warm if node in self._pools else 0

    def any_on(self, node: str) -> Any:
        """Return the actor of a fully loaded spare on a node, which stays in its pool, or None."""
        return self._pools[node].any_warm() if node in self._pools else None

    @property
    def extra(self) -> int:
        """`Spares.extra` of the pool for any node."""
        return self._anywhere.extra

    def begin(self, found: Iterable[tuple[str, Any]] = ()) -> None:
        """Adopt the spares that the previous coordinator left behind, and allow the pools to be filled."""
        by_node = _by_node(found)
        self._anywhere.begin(by_node.pop("", []))
        for node, spares in by_node.items():
            self._pools[node] = self._new_pool(node, len(spares))
            self._pools[node].begin(spares)
        self._is_open = True

    def resize(self, wanted: Mapping[str, int]) -> None:
        """Keep this many spares on each node, and kill the spares on all other nodes."""
        if not self._is_open:
            return
        for node in self._pools.keys() - wanted.keys():
            self._closing.start(self._pools.pop(node).close())
        for node, count in wanted.items():
            if node not in self._pools:
                self._pools[node] = self._new_pool(node, 0)
            self._pools[node].resize(count)

    def expect(self, workers: Mapping[str, int]) -> None:
        """Have processes ready for this many more workers on each node. See `Spares.expect`."""
        if self._is_open:
            for node, pool in {"": self._anywhere, **self._pools}.items():
                pool.expect(workers.get(node, 0))

    def take(self, node: str) -> tuple[str, Any] | None:
        """Take a spare on this node, and return its name and actor; None if the node has none."""
        pool = self._pools.get(node) if node else self._anywhere
        return None if pool is None else pool.take()

    async def close(self) -> None:
        self.resize({})
        self._is_open = False
        self._closing.start(self._anywhere.close())
        await asyncio.wait(self._closing, timeout=CLOSE_S)
