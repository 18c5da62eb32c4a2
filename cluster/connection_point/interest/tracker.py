"""Dispatches the frames and messages about sources, and schedules the work of the other parts."""

from cluster.conditions.runner import OF_READINGS
from cluster.config import Config
from cluster.connection_point.channel import PeerChannel
from cluster.connection_point.interest.awake import Awake
from cluster.connection_point.interest.known_sources import KnownSources
from cluster.connection_point.interest.own_sources import OwnSources
from cluster.connection_point.interest.peers import Peers
from cluster.connection_point.interest.placements import Placements
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.table import ClientTable
from cluster.connection_point.subscribing.filter_work import MERGE_US
from cluster.helpers.deadlines import Deadline
from cluster.interest.directory import SourceDirectory
from cluster.language.normalise import Work
from cluster.messages import Again, Definition
from cluster.messages.interest import AboutInterest, AskAwake, SourcesAwake, SourcesChanged, SourcesWanted
from cluster.wire import frames

SourceFrame = frames.Advertise | frames.Unadvertise | frames.InterestHeard | frames.RenewLease | frames.AwaitSources

ROUND_US, TICK_US = 2000, 5000
"""The CPU time for comparing sources with filters in each round, and in each tick, in microseconds."""
UPDATES_PER_ROUND = 100
ADVERTISE_US = 150
"""The estimated CPU time of an announcement in microseconds, in addition to one per character."""


class InterestTracker:
    """The interest in sources at one connection point. Without sources, it does nothing and sends nothing."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        membership: Membership,
        table: ClientTable,
        out: Output,
        channel: PeerChannel,
        listing: SourceDirectory,
    ) -> None:
        self._table, self._private = table, config.folding.private
        self._clock = clock
        self._membership = membership
        self._out = out
        self._peers = Peers(membership, channel)
        self._own = OwnSources(config, clock, out, self._peers)
        self.known = KnownSources(clock, table, self._peers, listing)
        self._awake = Awake(clock, out, self._peers, self._own, self.known)
        self._is_serving = False
        self._listing_sync = 0
        """The sync after which this process knows all sources; 0 until a client lists them."""
        self.is_busy = False
        """Whether `step` must be called at the end of the round."""
        channel.on_restart.append(self._restarted)

    def serve(self) -> None:
        """Start answering, now that the durable sessions are restored and the users are known."""
        self._is_serving = self.is_busy = True

    def handle(self, session: Session, frame: SourceFrame) -> int:
        """Handle a client's frame, and return its estimated CPU time in microseconds."""
        self.is_busy = True
        merges = Work.merges  # a global count, whose increase measures the cost of normalising the filter
        match frame:
            case frames.Advertise():
                remote = len(self.known.sources) - self.known.counts[self._membership.slot]
                others = (slot for slot in self._peers.slots if slot != self._membership.slot)
                of_user = sum(self.known.user_counts[slot, session.permission.user] for slot in others)
                self._own.advertise(session, frame, remote, of_user)
                return ADVERTISE_US + len(frame.filter) + MERGE_US * (Work.merges - merges)
            case frames.Unadvertise(number):
                self._own.withdraw(session, number)
            case frames.InterestHeard():
                self._own.heard(session, frame)
            case frames.RenewLease():
                self._out.write(session, frames.LeaseRenewed())
            case frames.AwaitSources():
                self._awake.request(session, frame)
                return ADVERTISE_US
        return 0

    def disconnected(self, session: Session, *, is_lost: bool) -> None:
        """End a client's announcements. `is_lost` means that the client may not know that it is disconnected."""
        self._own.withdraw_all(session, is_lost=is_lost)
        self._awake.cancel(session)

    def subscription_changed(self, session: int, number: int) -> None:
        if self.known.wishes is not None:
            self.known.wishes.changed[session, number] = None
            self.is_busy = True

    def place(self, definitions: list[Definition]) -> None:
        """Follow the cluster's list of conditions."""
        placements, placed = Placements(definitions, self._private), self._table.placed
        if placements.definitions == self._own.placements.definitions:
            return
        changed = placed.keys() ^ placements.ids.keys()
        placed.clear()
        placed |= placements.ids
        for number, session in self._table.sessions.items():
            if session.client_id in changed:
                self.subscription_changed(number, OF_READINGS)
        self._own.place(placements)
        self.is_busy = True

    def received(self, sender: int, message: AboutInterest) -> None:
        if sender not in self._peers.slots:
            return
        self.is_busy = True
        match message:
            case SourcesChanged():
                self._awake.lose(self.known.received(sender, message))
                for announced in message.announced:
                    self._awake.end_superseded_leases(announced)
            case SourcesWanted():
                self._own.received(sender, message)
            case AskAwake() | SourcesAwake():
                self._awake.received(sender, message)
            case _:
                self._peers.received(sender, message)

    def view_changed(self) -> None:
        joined, left = self._peers.update()
        for slot in left:
            self._own.removed(slot)
            self._left(slot)
        for slot in joined:
            self._joined(slot)

    def _restarted(self, slot: int) -> None:
        self._left(slot)
        if slot in self._peers.slots:
            self._joined(slot)

    def _joined(self, slot: int) -> None:
        self._own.joined(slot)
        self._peers.joined(slot)

    def _left(self, slot: int) -> None:
        self._peers.left(slot)
        self._awake.lose(self.known.left(slot))
        self._awake.left(slot)

    def tick(self, elapsed_ms: int) -> None:
        is_new_second = self._clock.now_ms % 1000 < elapsed_ms
        if is_new_second:
            self._own.apply_roles()
        self._own.tick()
        self.known.tick(elapsed_ms, is_new_second=is_new_second)
        self.step(is_tick=True)
        if not self._awake.is_idle:
            self._awake.tick(is_new_second=is_new_second)
            self.step()

    def deadline_ms(self) -> Deadline:
        return min(self._own.deadline_ms(), self.known.deadline_ms(), self._awake.deadline_ms())

    def step(self, *, is_tick: bool = False) -> None:
        """Do a slice of the pending work, and send the resulting messages and frames."""
        self.is_busy = False
        if not self._is_serving:
            return
        peers, known = self._peers, self.known
        self._own.send_announcements()
        self._read_loopback()
        known.work(TICK_US if is_tick else ROUND_US, only_urgent=not is_tick)
        if known.is_settled:
            peers.answer_syncs()
        self._read_loopback()
        self._own.update(UPDATES_PER_ROUND)
        peers.send_sync()
        self.is_busy = bool(peers.loopback or self._own.changed or known.has_urgent_work)
        if self.is_busy:
            self._out.append(Again())

    def knows_all_sources(self) -> bool:
        """Return whether all connection points have sent their sources. Until then, a listing would omit some."""
        if not self._listing_sync:
            self._listing_sync, self.is_busy = self._peers.sync(), True
        return self._peers.synced >= self._listing_sync or not self._peers.is_member

    def update_listing(self) -> None:
        """Apply this round's announcements now, so that a client that lists the sources sees its own changes."""
        if self._is_serving:
            self._own.send_announcements()
            self._read_loopback()

    def _read_loopback(self) -> None:
        while self._peers.loopback:
            self.received(self._membership.slot, self._peers.loopback.popleft())

    def gauges(self) -> dict[str, int]:
        own = self._own
        return {
            "sources": len(own.by_id),
            "sources_wanted": sum(bool(source.sent) for source in own.by_id.values()),
            "sources_untracked": own.untracked,
            "interest_changes": own.changes,
            "interest_overloads": self.known.overloads,
            **own.gateway_counts,
        }
