"""The faults of the benchmark. Each is a context manager: the fault begins on entry and is repaired on exit."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from typing import NamedTuple

from bench.machines.hosts import Host
from bench.machines.site import Site


@contextlib.contextmanager
def cut(site: Site, host: Host) -> Iterator[None]:
    """The machine is cut off and keeps running."""
    host.cut_off()
    yield
    host.reconnect()


@contextlib.contextmanager
def wipe(site: Site, host: Host) -> Iterator[None]:
    """The machine is cut off, its processes are killed and its disk is deleted. A new machine gets its address."""
    host.destroy()
    yield
    site.boot(host)


@contextlib.contextmanager
def lose(site: Site, host: Host) -> Iterator[None]:
    """Like `wipe`, but the machine never comes back."""
    host.destroy()
    site.nodes.remove(host)
    yield


@contextlib.contextmanager
def drain(site: Site, host: Host) -> Iterator[None]:
    """The machine is drained from another machine, and then put back into service."""
    other = next(node for node in site.nodes if node is not host)
    site.kittiwake(other, "drain", host.address)
    yield
    site.kittiwake(other, "drain", host.address, "--undo")


@contextlib.contextmanager
def store(site: Site, host: Host) -> Iterator[None]:
    """PostgreSQL crashes and restarts."""
    site.postgres.crash()
    yield
    site.postgres.start()


@contextlib.contextmanager
def objects(site: Site, host: Host) -> Iterator[None]:
    """The object storage stops answering."""
    os.kill(site.s3.pid, signal.SIGSTOP)
    yield
    os.kill(site.s3.pid, signal.SIGCONT)


class Kind(NamedTuple):
    inject: Callable[[Site, Host], contextlib.AbstractContextManager[None]]
    stops_service: bool = False
    """Whether delivery may wait for the repair. The pause then counts from the repair."""
    is_final: bool = False
    """Whether the fault is never repaired, so that no other fault may follow."""


KINDS = {
    "cut": Kind(cut),
    "wipe": Kind(wipe),
    "lose": Kind(lose, is_final=True),
    "drain": Kind(drain),
    "store": Kind(store, stops_service=True),
    "objects": Kind(objects),
}


def schedule(site: Site) -> Iterator[tuple[str, Host]]:
    """Yield faults without end: in each round, every machine is wiped and cut off, and each other fault occurs once."""
    while True:
        for drained in site.nodes:
            for name in ("wipe", "cut"):
                yield from ((name, host) for host in (*site.nodes, site.head))
            yield from (("drain", drained), ("store", site.head), ("objects", site.head))
