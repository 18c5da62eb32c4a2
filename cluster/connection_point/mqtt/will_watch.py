"""Lets a will be published only if its device has not returned, so that `offline` never follows a newer `online`.

A will and the CONNACK of a newer login exclude each other, at all connection points:

1. `Wills` posts the notice `due`.
2. Each connection point's `WillWatch` answers `returned` if the device has completed a newer login there. Otherwise it
   answers `clear`, and from then on holds back that device's CONNACK.
3. The will is dropped at the first `returned`, and published once all are `clear`. Its acknowledgement withdraws the
   notice, which releases the CONNACK.

The hard case is a process that is suspended between any two steps. The barrier of a takeover (`login/takeovers.py`)
gives up on it, and cannot work without the coordinator. So the barrier only decides whether the will comes first or is
dropped, and their order does not depend on it.

A held will's device may return under a new client id. A login then counts if its will has the same `digest_of_will`,
and no connection point knows another device with that digest. The one with the login asks them all, with the notice
`match`. The topic alone does not count: a device that wakes up would cancel a dead one's will on a fleet's topic.
"""

from collections import Counter
from collections.abc import Callable
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.connection_point.clients.login_order import Device, LoginOrder
from cluster.connection_point.clients.notice_board import NoticeBoard
from cluster.connection_point.clients.refusal_log import RefusalLog
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.membership import Membership
from cluster.messages.sessions import LoginNotice

CONNACK_WAIT_MS: Final = 30_000
"""How long a will can hold back a CONNACK. The will may itself be waiting for space in that device's queue."""

Action = Callable[[], None]
type NoticeId = tuple[int, int]
"""The slot of a notice's sender, and the notice's number."""


class _Watched(NamedTuple):
    notice: LoginNotice
    since_ms: int


class WillWatch:
    """Knows the held and due wills of all connection points, and compares them with the logins at this one."""

    def __init__(
        self,
        clock: Clock,
        membership: Membership,
        order: LoginOrder,
        board: NoticeBoard,
        counters: Counters,
        log: RefusalLog,
    ) -> None:
        self._counters = counters
        self._log = log  # its own, so that a returning fleet does not crowd out refusals
        self._clock = clock
        self._membership = membership
        self._order = order
        self._board = board
        self.wills: dict[NoticeId, _Watched] = {}
        self.connected: Counter[bytes] = Counter()  # the number of connected clean sessions with each digest
        self._by_device: dict[Device, set[NoticeId]] = {}
        self._ambiguous: set[Device] = set()  # the digests that several devices' wills have had
        self._awaited: dict[NoticeId, list[Action]] = {}  # the logins that wait for each will

    def add(self, slot: int, notice: LoginNotice) -> None:
        key = slot, notice.number
        self.wills[key] = _Watched(notice, self._clock.now_ms)
        for device in _devices(notice):
            self._by_device.setdefault(device, set()).add(key)
        if notice.will_digest and self.is_shared(notice):
            self._ambiguous.add(notice.will_digest)

    def remove(self, key: NoticeId) -> None:
        if (watched := self.wills.pop(key, None)) is None:
            return
        for device in _devices(watched.notice):
            self._by_device[device].remove(key)
            if not self._by_device[device]:
                del self._by_device[device]
                self._ambiguous.discard(device)
        self._release(key)

    def remove_all(self, slot: int) -> None:
        """Remove the wills of a connection point that has ended. Its replacement posts the stored ones again."""
        for key in [key for key in self.wills if key[0] == slot]:
            self.remove(key)

    def view_changed(self) -> None:
        views = filter(None, (self._membership.view, self._membership.next))
        members = {self._membership.slot}.union(*(view.connection_points for view in views))
        for slot in sorted({slot for slot, _ in self.wills} - members):
            self.remove_all(slot)

    def has_returned(self, notice: LoginNotice) -> bool:
        """Return whether the client id of a will has completed a newer login here."""
        return self._order.has_returned(notice.client_id, notice.login_us)

    def _has_match(self, notice: LoginNotice) -> bool:
        return self._order.has_returned(notice.will_digest, notice.held_us)

    def is_shared(self, notice: LoginNotice) -> bool:
        """Return whether another device has a will with this will's digest, held or connected here."""
        digest = notice.will_digest
        if any(self.wills[key].notice.client_id != notice.client_id for key in self._by_device.get(digest, ())):
            return True
        own = int(self._has_match(notice))  # one connection since the hold may be the device
        return digest in self._ambiguous or self.connected[digest] > own

    def check_match(self, key: NoticeId, otherwise: Action = lambda: None) -> None:
        """Have a will dropped if a login here has its digest, and no connection point knows that digest as shared."""
        will = self.wills[key].notice if key in self.wills else None
        if not will or will.will_digest in self._ambiguous or not self._has_match(will):
            otherwise()
            return
        query = replace(will, word="match", number=next(self._board.numbers))

        def decide(is_shared: bool) -> None:
            self._board.withdraw(query.number)
            if key in self.wills and is_shared:
                self._ambiguous.add(query.will_digest)
                otherwise()
            elif key in self.wills:
                self._counters["wills_matched"] += 1
                reason = f"another client id has logged in with a matching will on topic {query.topic!r}"
                self._log.write_about("will dropped", query.client_id, "", reason)
                self._board.answer(*key, has_returned=True)
                self.remove(key)  # or a second query would count it again

        self._board.post(query, decide)

    def logged_in(self, client_id: str, login_us: int, digest: bytes = b"") -> None:
        """Record a completed login, and ask the owners of the device's older wills to discard them."""
        self._order.record(client_id, login_us)
        for slot, number in (own := self._older_wills(login_us, client_id)):
            self._board.answer(slot, number, has_returned=True)
        if digest and not own:  # a device that returns under its own id is not another will's device too
            self._order.record(digest, login_us)
            for key in self._older_wills(login_us, digest):
                self.check_match(key)

    def delays(self, client_id: str, login_us: int, digest: bytes, retry: Action) -> bool:
        """Return whether a CONNACK must wait for a will, and if so call `retry` after that wait."""
        for key in self._older_wills(login_us, client_id, digest):
            if self._holds_connack(key):
                self._awaited.setdefault(key, []).append(retry)
                return True
        return False

    def tick(self) -> None:
        self._log.tick()
        for key in [key for key in self._awaited if not self._holds_connack(key)]:
            self._release(key)

    def _holds_connack(self, key: NoticeId) -> bool:
        notice, since_ms = self.wills[key]
        return notice.word == "due" and self._clock.now_ms - since_ms < CONNACK_WAIT_MS

    def _release(self, key: NoticeId) -> None:
        for retry in self._awaited.pop(key, ()):
            retry()

    def _older_wills(self, login_us: int, *devices: Device) -> list[NoticeId]:
        if not self.wills:
            return []
        keys = {key for device in devices if device not in self._ambiguous for key in self._by_device.get(device, ())}
        return sorted(key for key in keys if self.wills[key].notice.login_us <= login_us)


def _devices(notice: LoginNotice) -> tuple[Device, ...]:
    return (notice.client_id, notice.will_digest) if notice.will_digest else (notice.client_id,)
