"""Asks the kernel what a client's socket has received but this process has not seen yet, and tunes how it receives."""

import contextlib
import fcntl
import select
import socket
import struct
import sys
import termios

_TCP_INFO = struct.Struct("=B51xI72xQ")
"""`tcpi_state`, `tcpi_last_data_recv` and `tcpi_bytes_received` in Linux's `struct tcp_info`."""
_ESTABLISHED = 1
JIFFY_MS = 10
"""The coarsest resolution of the kernel's times."""


def _info(tcp: socket.socket | None) -> tuple[int, int, int]:
    if tcp is not None and sys.platform == "linux":
        info = tcp.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        state, quiet_ms, received = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
        if received:  # it stays 0 where a sandbox imitates the kernel
            return state, quiet_ms, received
    raise OSError("the socket has no counters")


def input_counts(tcp: socket.socket | None) -> tuple[int, int, int]:
    """Return the received and the unread bytes, and the milliseconds since the last ones. Raises OSError."""
    _, quiet_ms, received = _info(tcp)
    assert tcp is not None, "counters without a socket"
    return received, int.from_bytes(fcntl.ioctl(tcp.fileno(), termios.FIONREAD, bytes(4)), sys.byteorder), quiet_ms


def waited(tcp: socket.socket | None) -> tuple[int, bool]:
    """Return how many microseconds ago, at least, the last bytes arrived, and whether only the close follows them."""
    try:
        state, quiet_ms, _ = _info(tcp)
        has_left = state != _ESTABLISHED and not input_counts(tcp)[1]
    except OSError:
        return 0, False
    return 1000 * max(quiet_ms - JIFFY_MS, 0), has_left


def acknowledge_now(tcp: socket.socket | None) -> None:
    """Send TCP's delayed acknowledgement. A client with Nagle's algorithm holds its next bytes back until then."""
    if tcp is not None and sys.platform == "linux":
        with contextlib.suppress(OSError):
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)


def limit_unread(tcp: socket.socket | None, size: int) -> None:
    """Keep the kernel from growing a socket's receive buffer beyond twice this size. It cannot be undone."""
    if tcp is not None:
        with contextlib.suppress(OSError):
            tcp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, size)


def has_unread(tcp: socket.socket) -> bool:
    """Return whether bytes, or the end of the connection, wait to be read."""
    poll = select.poll()
    poll.register(tcp.fileno(), select.POLLIN)
    return bool(poll.poll(0))
