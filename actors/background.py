"""Lets long computations give way to notifications, without starving them.

Linux lets a running thread finish its time slice, of some milliseconds, before one that has just woken up. A
notification wakes five processes, and each would wait. From Linux 6.12 on a thread can ask for a longer slice, and is
then interrupted for those with shorter ones; its share of the processor stays the same. SCHED_IDLE gives way too, but
gets next to no time on a machine that is busy.
"""

from __future__ import annotations

import ctypes
import os
import platform
import struct

SLICE_NS = 20_000_000
_SCHED_SETATTR = {("Linux", "x86_64"): 314, ("Linux", "aarch64"): 274}
"""The number of the system call, for which Python has no function."""
_ATTRIBUTES = struct.Struct("IIQiIQQQ")
"""struct sched_attr: size, policy, flags, nice, priority, runtime, deadline, period."""


def give_way(thread: int = 0) -> None:
    """Have a thread interrupted for others that wake up, where the system can. thread: its id; 0 for the caller."""
    call = _SCHED_SETATTR.get((platform.system(), platform.machine()))
    if call is not None and struct.calcsize("P") == 8:
        nice = os.getpriority(os.PRIO_PROCESS, thread)
        attributes = _ATTRIBUTES.pack(_ATTRIBUTES.size, os.SCHED_BATCH, 0, nice, 0, SLICE_NS, 0, 0)
        ctypes.CDLL(None).syscall(ctypes.c_long(call), ctypes.c_long(thread), attributes, ctypes.c_long(0))
