"""Lets latency-sensitive threads preempt a long computation, without starving it.

Linux lets a running thread finish its time slice of a few milliseconds before it runs a thread that has just woken. A
notification wakes five processes, and each would pay that wait. Since Linux 6.12, a thread can request a longer slice,
and is then preempted by threads with shorter slices while keeping its share of the CPU. SCHED_IDLE also yields, but
gets almost no CPU time on a busy machine.
"""

import ctypes
import os
import platform
import struct

SLICE_NS = 20_000_000
_SCHED_SETATTR = {("Linux", "x86_64"): 314, ("Linux", "aarch64"): 274}
"""System call numbers of `sched_setattr`, which Python does not wrap."""
_ATTRIBUTES = struct.Struct("IIQiIQQQ")
"""struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period."""


def give_way(thread: int = 0) -> None:
    """Let waking threads preempt the thread with this id (0 for the caller) at once, if the system supports it."""
    call = _SCHED_SETATTR.get((platform.system(), platform.machine()))
    if call is not None and struct.calcsize("P") == 8:
        nice = os.getpriority(os.PRIO_PROCESS, thread)
        attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, os.SCHED_BATCH, 0, nice, 0, SLICE_NS, 0, 0)
        ctypes.CDLL(None).syscall(ctypes.c_long(call), ctypes.c_long(thread), attributes, ctypes.c_long(0))
