"""Decides which of a client's logins is newer. Takeovers, clean starts and wills all follow this order.

A login's *time* is when its bytes reached the machine, so a wait in the kernel or in the broker does not make it newer.
The time is assigned at the first read, and travels with the login: to the coordinator and its successors, to the
session's home, and to disk as part of an MQTT connection's instance. Of two equal times, the one handled later wins.

The times come from the wall clock, which orders the logins on one machine exactly. A clock that is behind another
machine's, or was set back, is replaced by a *floor*: the highest login time that this process has heard of, advanced by
the time since (Lamport, Communications of the ACM 21(7), 1978). The floor lags by up to two ticks. A client that logs
in twice within that time, on machines whose clocks differ by more, can lose its second login.
"""

from typing import Final

from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.records import Session, last_login_of
from cluster.connection_point.state.table import ClientTable

ROUNDING_US: Final = 1000  # the error of a tick's time, by which the floor must not get ahead
GENERATION_MS: Final = 300_000
GENERATION_MAX: Final = 120_000
"""A completed login is remembered for at least GENERATION_MS, or until this many entries have followed."""
_ELSEWHERE: Final = "\0"  # a prefix that no client id has
_SETTLED: Final = "\1"  # another

Device = str | bytes
"""What identifies a returning device: its client id, or its `digest_of_will`."""


class LoginOrder:
    """Assigns login times in microseconds, and remembers the recent MQTT logins at this connection point."""

    def __init__(self, membership: Membership, table: ClientTable) -> None:
        self._membership = membership
        self._table = table
        self.floor_us = 0
        """A time that the fastest clock has certainly reached; 0 before the first login."""
        self._tick_floor_us = 0  # the same, at the last tick
        self._recent: dict[Device, int] = {}
        self._earlier: dict[Device, int] = {}  # the previous generation of `_recent`
        self._generation_ms = 0

    def assign(self, now_us: int, waited_us: int = 0) -> int:
        """Return the time of a login that is read at the wall-clock time `now_us`."""
        if now_us < self.floor_us:
            now_us = self.floor_us + 1 + self._membership.slot  # two connection points may have the same floor
        self.floor_us = now_us
        return now_us - waited_us

    def observe(self, login_us: int) -> None:
        """Make all further logins newer than this one, which another process has timed."""
        self.floor_us = max(self.floor_us, login_us)

    def tick(self, elapsed_ms: int) -> None:
        """Advance the floor. A time that was heard between two ticks advances only from the second one on."""
        advanced_us = self._tick_floor_us and self._tick_floor_us + 1000 * elapsed_ms
        if advanced_us > self.floor_us:
            self._tick_floor_us = self.floor_us = advanced_us
        elif self.floor_us > ROUNDING_US:
            self._tick_floor_us = self.floor_us - ROUNDING_US

    def expire(self, elapsed_ms: int) -> None:
        self._generation_ms += elapsed_ms
        if self._generation_ms > GENERATION_MS or len(self._recent) > GENERATION_MAX:
            self._recent, self._earlier, self._generation_ms = {}, self._recent, 0

    def record(self, device: Device, login_us: int) -> None:
        """Remember a login that has got its CONNACK."""
        self._recent[device] = max(login_us, self._remembered(device))

    def record_elsewhere(self, client_id: str, login_us: int) -> None:
        """Remember another connection point's login, because an older one may still wait in the kernel here."""
        self.record(_ELSEWHERE + client_id, login_us)

    def record_settled(self, client_id: str, login_us: int) -> None:
        """Remember that a login's will was published or dropped, because a move may have left a copy elsewhere."""
        self.record(_SETTLED + client_id, login_us)

    def is_settled(self, client_id: str, login_us: int) -> bool:
        return self._remembered(_SETTLED + client_id) == login_us != 0

    def has_returned(self, device: Device, since_us: int) -> bool:
        """Return whether the device has completed a login here that is newer than `since_us`."""
        session = self._table.by_client_id.get(device) if isinstance(device, str) else None
        is_connected = session is not None and not session.awaits_takeover and session.login_us > since_us
        return is_connected or self._remembered(device) > since_us

    def newest(self, client_id: str, session: Session | None) -> int:
        """Return the time of the client's newest known login, complete or not. `session` is its own, if any."""
        attached_us = 0 if session is None else last_login_of(session)
        return max(attached_us, self._remembered(client_id), self._remembered(_ELSEWHERE + client_id))

    def _remembered(self, device: Device) -> int:
        return self._recent.get(device) or self._earlier.get(device, 0)
