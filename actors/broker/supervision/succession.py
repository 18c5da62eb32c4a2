"""The interface of the election that keeps at most one coordinator active, and lets a standby take over.

`lock_succession.py` implements it with a file lock and SQLite, and `lease_succession.py` with a lease in PostgreSQL.
"""

import asyncio
import errno
import socket
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

if TYPE_CHECKING:
    from actors.broker.storage.lease import Candidate
    from actors.broker.storage.store import StateStore
    from actors.broker.storage.waiting import StoreWait

STOP = "stop"
"""The document in the store that names the run of a detached cluster that should stop."""


class StandbyActors(NamedTuple):
    """The callbacks with which an election manages its standbys. `find`, `make`, `kill` and `names` block on Ray."""

    find: Callable[[str], Any]
    """Returns the actor with the given name, or raises ValueError."""
    make: Callable[[str, str, bool], Any]
    """Creates a coordinator actor with the given name on the given Ray node. It reserves CPU if the flag is set."""
    kill: Callable[[Any], None]
    names: Callable[[], list[str]]
    """Returns the names of all the cluster's actors."""
    nodes: Callable[[], Sequence[str]]
    """Returns the ids of the Ray nodes on which a standby may run, best first."""
    may_create: Callable[[], bool]
    """Returns False while a new process would slow down the cluster's start or recovery."""
    on_change: Callable[[Sequence[Candidate]], None]
    """Called with the standbys that are ready, whenever they change."""
    is_silent: Callable[[str], bool] = lambda _: False
    """Returns whether a node is silent. Its standby stays while it reaches the store, because the fault may be ours."""
    on_renewal: Callable[[Iterable[str]], None] = lambda _: None
    """Called at each renewal of a lease, with the nodes whose standbys have written to the store since the last one."""


class Succession(Protocol):
    """One coordinator process's part in the election. The methods are listed in the order of their use."""

    silent_node: str | None
    """After a takeover, the predecessor's Ray node if the predecessor fell silent instead of exiting."""

    def is_running(self) -> bool:
        """Return whether this launch of the cluster has had a coordinator and has not stopped. Blocking."""
        ...

    async def take_first(self, predecessor: str = "") -> None:
        """Become the first coordinator of a launch. Raises KittiwakeError if another cluster is running.

        Args:
            predecessor: The run id of a detached cluster, which is asked to stop and is waited for.
        """
        ...

    async def follow(self, prepare: Callable[[], Awaitable[None]]) -> bool:
        """Wait until this process has taken over. Returns False if it never can, or if the cluster has stopped.

        Args:
            prepare: Awaited once before waiting, to load what a takeover needs.
        """
        ...

    async def open_store(self, *, fresh: bool) -> tuple[StateStore, int]:
        """Return the coordinator's store, emptied if `fresh` is set, and this coordinator's term (incarnation)."""
        ...

    async def choose_port(self, host: str) -> int:
        """Return the port on which to listen after a takeover, or 0 for any."""
        ...

    def begin(self, address: tuple[str, int], store_wait: StoreWait) -> None:
        """Record the address at which slices and commands find this coordinator.

        Args:
            store_wait: Receives the outages of an external store.
        """
        ...

    @property
    def is_confirmed(self) -> bool:
        """Whether this coordinator is certain that it has not been deposed."""
        ...

    async def keep_standby(self, actors: StandbyActors) -> None:
        """Keep a standby running until cancelled, or return if this cluster has none."""
        ...

    def hand_over(self) -> bool:
        """Let a standby on another machine take over, and end this process. Returns False if none can yet."""
        ...

    async def end(self) -> None:
        """Record that the cluster is stopping, so that no standby takes over."""
        ...

    async def release(self) -> None:
        """Allow another cluster to start."""
        ...


async def wait_for_port(host: str, port: int, timeout_s: float) -> bool:
    """Wait up to `timeout_s` until the port is free, and return False if it is still in use.

    A dying process may release its lock a millisecond or two before its sockets.
    """
    deadline = time.monotonic() + timeout_s
    while port and time.monotonic() < deadline:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            # Match the real server, which also sets this option to ignore connections in TIME_WAIT.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    return True  # the server that opens the port will report this error
            else:
                return True
        await asyncio.sleep(0.002)
    return not port
