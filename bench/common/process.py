"""Helpers for benchmark processes: the event loop, precise sleeps, resource usage and free ports."""

import asyncio
import contextlib
import os
import socket
import subprocess
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import Any

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PAGE = os.sysconf("SC_PAGE_SIZE")
CPU_TICK_S = 1 / _TICKS_PER_S
"""The longest step of a CPU clock. Another process's clock advances at scheduler ticks, and on some kernels all do."""


def run[T](work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine on uvloop, as the broker does."""
    import uvloop

    return uvloop.run(work)


async def wait_until(due: float) -> None:
    """Wait until the monotonic time `due`, yielding to the event loop every 0.5 ms.

    Uses blocking sleeps, which are accurate to 0.1 ms; event loop timers are accurate only to 1 ms.
    """
    while (wait := due - time.monotonic()) > 0:
        time.sleep(min(wait, 0.0005))
        await asyncio.sleep(0)


def cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS_PER_S


def processor_s(pid: int) -> float:
    """Return the processor time of all threads of a process, up to CPU_TICK_S late. Raises OSError if it is gone."""
    return time.clock_gettime(~pid << 3 | 2)  # the clock that clock_getcpuclockid(3) returns


def cpu_s_per_call(job: Callable[[], object], clock: Callable[[], float]) -> float:
    """Return the CPU time of a job, which is never zero: a short job is repeated until the clock has advanced."""
    began_s, calls, used_s = clock(), 0, 0.0
    while not used_s:
        job()
        calls, used_s = calls + 1, clock() - began_s
    return used_s / calls


def wake_ups(pid: int) -> int:
    """Return how often the threads of a process have gone to sleep, and thus been woken."""
    count = 0
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        with contextlib.suppress(OSError):  # the thread has ended
            count += int(status.read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0])
    return count


def written_bytes(pid: int) -> int:
    """Return how many bytes a process has caused to be written to a disk."""
    return int(Path(f"/proc/{pid}/io").read_text().partition("\nwrite_bytes:")[2].split()[0])


def process_tree(root: int) -> list[int]:
    """Return a process and all its descendants."""
    parents = {int(path.name): _stat(int(path.name))[1:2] for path in Path("/proc").glob("[0-9]*")}
    tree = [root]
    for parent in tree:
        tree += [pid for pid, own in parents.items() if own == [str(parent)]]
    return tree


def tree_cpu_s(root: int) -> float:
    """Return the CPU time of a process and all its descendants, including those that have ended."""
    return sum(int(ticks) for pid in process_tree(root) for ticks in _stat(pid)[11:15]) / _TICKS_PER_S


def command_cpu_s(words: Sequence[str], **options: Any) -> float:
    """Run a command, and return the CPU time of its process tree. `options` are those of `subprocess.Popen`.

    This polls, because PySpark never waits for its JVM, whose time would thus be missing at the end.
    """
    used_s = 0.0
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, **options) as process:
        while process.poll() is None:
            used_s = max(used_s, tree_cpu_s(process.pid))
            time.sleep(0.2)
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, words)
    return used_s


def slice_pids(status: Mapping[str, Any]) -> dict[str, int]:
    """Return each process of a cluster's slices once, named after its slice, or "shared" if it has several."""
    return {
        "shared" if row.get("shared_process") else f"{row['layer']} {row['slot']}": row["pid"]
        for row in status["members"]
        if "pid" in row
    }


def busy_s() -> float:
    """Return the total busy time of all CPUs since boot."""
    user, nice, system, _, _, interrupts, soft = Path("/proc/stat").read_text().splitlines()[0].split()[1:8]
    return sum(map(int, (user, nice, system, interrupts, soft))) / _TICKS_PER_S


def rss_mb(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * _PAGE / 1e6


def status_mb(pid: int, field: str) -> float:
    """Return a size from a process's status, such as `VmHWM`. Raises OSError if the process has exited."""
    _, is_found, rest = Path(f"/proc/{pid}/status").read_text().partition(f"\n{field}:")
    if not is_found:
        raise ProcessLookupError(f"process {pid} is a zombie")
    return int(rest.split()[0]) * 1024 / 1e6


def reset_peak_memory(pid: int) -> None:
    """Lower a process's `VmHWM` to its resident memory."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def pss_mb(pid: int) -> float:
    """Return a process's resident memory, with each shared page divided among the processes that map it."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) * 1024 / 1e6


def started_at(pid: int) -> str | None:
    """Return a process's start time, which detects pid reuse, or None if the process has exited."""
    fields = _stat(pid)
    return None if not fields or fields[0] in ("Z", "X") else fields[19]


def is_stopped(pid: int) -> bool:
    """Return whether a signal has stopped the process."""
    return _stat(pid)[:1] == ["T"]


def _stat(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return []


def is_actor(pid: int) -> bool:
    """Return whether the process is a Ray actor."""
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"ray::")
    except OSError:
        return False


def free_ports(count: int) -> int:
    """Return the first of `count` consecutive loopback ports that are currently free. Raises OSError.

    The search starts below the ephemeral range, at an offset derived from the pid to avoid races between callers.
    """
    for first in range(21_000 + 89 * (os.getpid() % 100), 60_000, 89):
        sockets: list[socket.socket] = []
        try:
            for port in range(first, first + count):
                sockets.append(socket.create_server(("127.0.0.1", port)))
        except OSError:
            continue
        else:
            return first
        finally:
            for one in sockets:
                one.close()
    raise OSError(f"there are no {count} neighbouring free ports")
