"""The sources of this connection point's clients: announces them, merges the answers, and sends each its interest.

A source's *interest* is the union of all connection points' answers on which of its readings are wanted. Wider interest
is sent as soon as allowed, under a new *round* number that the source confirms. Narrower interest is sent only after
NARROW_MS and a *sync* with all connection points (`peers.py`). Only a source with an `AnnouncedSource.basis` is sent
filters; any other is wanted entirely or not at all. A *card* describes a source (`cluster/interest/cards.py`).
A gateway is also sent its *placed reports*: the conditions for which it sends aggregates instead of readings.

An uplink or link has already acknowledged its readings, so by default it asks that those which the cluster stores count
as wanted too. A sensor does not: it announces itself in order to sleep, which it never could with `output.all`.
"""

import heapq
from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial, reduce
from itertools import batched

from msgspec.structs import replace

from cluster.conditions.placement import GATEWAYS_GAUGE, SUMMARISING_GAUGE
from cluster.config import Config
from cluster.connection_point.clients.refusal_log import RefusalLog
from cluster.connection_point.interest.peers import Peers
from cluster.connection_point.interest.placements import Placements, why_unsummarised
from cluster.connection_point.interest.roles import check_sizes, permitted
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.counters import decrement
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.errors import FilterError, RefusedError
from cluster.helpers.deadlines import NO_DEADLINE, SOON, Deadline
from cluster.interest.announcement import Announcement, without
from cluster.interest.answers import WANTS_ALL, WANTS_NOTHING, form_of, includes, union
from cluster.interest.cards import details_of
from cluster.language import encode_normal, tree_of_normal
from cluster.language.printer import text_of
from cluster.messages.interest import AnnouncedSource, SourcesChanged, SourcesWanted
from cluster.quota import may_take
from cluster.users.permission import Permission
from cluster.wire.frames import Advertise, InterestChanged, InterestHeard, PlacedReport, Refused

NARROW_MS = 5000
"""How long interest must stay narrower before it is sent. Otherwise a flapping dashboard would switch sensors."""
REPLY_MS = 1000
"""If the answers take longer than this, the client first gets a reply that the interest is unknown."""
FILTER_GAP_MS = 1000
"""The minimum time between two merged filters for one source."""
PROBE_GAP_MS = 10_000
"""With the role setting `interest: wanted`, the minimum time between answers to different announcements of a source.

Otherwise a quick series of narrow announcements would reveal what others subscribe to.
"""
ANNOUNCED_AT_ONCE = 100
"""The number of announcements in one message, which takes the receiver about 4 ms."""


@dataclass(slots=True, eq=False)
class OwnSource:
    """One announcement of a source."""

    session: Session
    frame: Advertise  # the announcement as the client sent it,
    permission: Permission
    announced: AnnouncedSource  # as it is sent to the connection points,
    announcement: Announcement  # and parsed, for comparisons with filters
    answers: dict[int, bytes | None]
    """The answer of each connection point, or None until it arrives. One that joined later wants nothing at first."""
    not_before_ms: int
    """No interest is sent before this time."""
    reply_ms: int | None
    """When the client is sent a reply even without answers; None once it has one."""
    warning: str
    sent: bytes = WANTS_ALL  # the interest that the source was last sent
    is_known: bool = False  # whether `sent` comes from the answers; until then, everything is wanted
    is_delayed: bool = False
    """Whether wider interest is waiting for `not_before_ms`."""
    narrower: bytes | None = None
    """All that has been wanted since the interest became narrower than `sent`."""
    narrow_ms: int = 0  # the earliest time to send `narrower`
    narrow_sync: int = 0
    """The sync that must complete before `narrower` is sent; 0 before it is requested."""
    round: int = 0  # the round of the latest widening
    heard: int = 0  # the last round that the source has confirmed
    lease_end_ms: int | None = 0
    """When the source starts to send everything, unless it has received `round`; None until the next tick."""
    timers: set[int] = field(default_factory=set)  # the times for which `OwnSources._timers` has this source
    placements: Placements | None = None
    """The placements from which `reports` was computed."""
    reports: dict[str, PlacedReport] = field(default_factory=dict)
    """For a gateway: the placed reports that its readings can match, by name."""
    owes_reports: bool = True  # whether the next reply must list `reports`

    @property
    def is_rate_limited(self) -> bool:
        """Whether `not_before_ms` applies: to every filter (FILTER_GAP_MS), and to a first answer (PROBE_GAP_MS)."""
        return bool(self.announced.basis) or not self.is_known


class OwnSources:
    def __init__(self, config: Config, clock: Clock, out: Output, peers: Peers) -> None:
        self._limits = config.client_limits
        self._stores_all = config.output.all  # the pipeline, the history and `since` all read the output
        self._clock = clock
        self._out = out
        self._peers = peers
        self._log = RefusalLog(clock, out)
        self._last_id = 0
        self.by_id: dict[int, OwnSource] = {}
        self._by_session: dict[int, dict[int, OwnSource]] = {}
        self._user_counts: Counter[str] = Counter()
        self._unsent_announcements: dict[int, AnnouncedSource] = {}  # by id
        self._unsent_withdrawals: dict[int, bool] = {}  # by id: whether the source may still be asleep
        self.changed: dict[int, None] = {}
        """The ids of the sources whose interest must be computed again."""
        self._timers: list[tuple[int, int]] = []  # a heap of (time, id)
        self._syncing: deque[tuple[int, int]] = deque()
        """(sync, id) of the sources that wait for a sync."""
        self._widened: list[OwnSource] = []  # the sources whose `lease_end_ms` the next tick sets
        self.changes = self.untracked = 0  # for the metrics: changes of interest sent, and announcements refused
        self.placements = Placements()
        self.gateway_counts: Counter[str] = Counter()
        """The gauges that count the gateways of each placed report."""

    # Frames -------------------------------------------------------------------------------------------------------

    def advertise(self, session: Session, frame: Advertise, remote_sources: int, remote_of_user: int) -> None:
        """Announce a source or replace its announcement, or reply why its interest will stay unknown."""
        former = self._by_session.get(session.key, {}).get(frame.number)
        try:
            check_sizes(frame)
            if former is not None and former.frame.version == frame.version:  # only the card can have changed
                former.frame = replace(former.frame, card=frame.card)
                former.announced = replace(former.announced, card=frame.card)
                self._unsent_announcements[former.announced.id] = former.announced
                return
            self.withdraw(session, frame.number)
            warning = self._exceeded_limit(session, remote_sources, remote_of_user)
            if not warning:
                self._open(session, frame, former)
                return
            reply = InterestChanged(frame.number, frame.version, warning=f"always wanted, because {warning}")
        except (FilterError, RefusedError) as error:
            self.withdraw(session, frame.number)
            reply = _refusal(frame, error)
        self._leave_untracked(session, reply)

    def _leave_untracked(self, session: Session, reply: InterestChanged) -> None:
        self.untracked += 1
        self._log.write(f"source not tracked: client {session.client_id!r}", "", reply.warning)
        self._out.write(session, reply)

    def _exceeded_limit(self, session: Session, remote_sources: int, remote_of_user: int) -> str:
        if len(self._by_session.get(session.key, ())) >= self._limits.sources:
            return f"the client has {self._limits.sources:,} sources (client_limits.sources)"
        limit, total, user = self._limits.cluster_sources, len(self.by_id) + remote_sources, session.permission.user
        held = self._user_counts[user] + remote_of_user
        if not may_take(user, limit=limit, used=total, held=held):
            return f"the cluster has {total:,} sources (client_limits.cluster_sources)"
        return ""

    def _open(self, session: Session, frame: Advertise, former: OwnSource | None) -> OwnSource:
        permission, now_ms = session.permission, self._clock.now_ms
        announcement, basis = permitted(frame, permission)
        self._last_id += 1
        announced = self._unsent_announcements[self._last_id] = AnnouncedSource(
            id=self._last_id,
            client_id=session.client_id,
            instance=session.instance,
            generation=frame.generation,
            number=frame.number,
            form=encode_normal(announcement.form),
            optional=sorted(announcement.optional),
            is_open=announcement.is_open,
            lease_ms=frame.lease_ms,
            basis=basis,
            card=frame.card,
            summarises=frame.summarises and frame.detail and not why_unsummarised(permission),
        )
        warning = ""
        if permission.interest == "none":
            warning = "always wanted, because the user's role has `interest: none`"
        elif frame.detail and not basis:
            warning = "no filter is reported, because the user's role lacks `interest: filter`"
        not_before_ms = former.not_before_ms if former is not None and permission.interest == "wanted" else 0
        reply_ms = now_ms if not_before_ms > now_ms or permission.interest == "none" else now_ms + REPLY_MS
        answers: dict[int, bytes | None] = dict.fromkeys(self._peers.slots)
        source = OwnSource(
            session, frame, permission, announced, announcement, answers, not_before_ms, reply_ms, warning
        )
        self.by_id[announced.id] = self._by_session.setdefault(session.key, {})[frame.number] = source
        self._user_counts[permission.user] += 1
        self.changed[announced.id] = None
        return source

    def withdraw(self, session: Session, number: int, *, is_lost: bool = False) -> None:
        """End an announcement. `is_lost` means that the source does not know, and may still follow its interest."""
        source = self._by_session.get(session.key, {}).pop(number, None)
        if source is not None:
            del self.by_id[source.announced.id]
            self._set_reports(source, {})
            decrement(self._user_counts, source.permission.user)
            self._unsent_announcements.pop(source.announced.id, None)
            may_be_asleep = source.sent != WANTS_ALL or source.heard < source.round
            self._unsent_withdrawals[source.announced.id] = is_lost and may_be_asleep
            if not self._by_session[session.key]:
                del self._by_session[session.key]

    def withdraw_all(self, session: Session, *, is_lost: bool) -> None:
        for number in list(self._by_session.get(session.key, ())):
            self.withdraw(session, number, is_lost=is_lost)

    def heard(self, session: Session, frame: InterestHeard) -> None:
        source = self._by_session.get(session.key, {}).get(frame.number)
        if source is not None and frame.round <= source.round:
            source.heard = max(source.heard, frame.round)

    def apply_roles(self) -> None:
        """Announce the sources again whose user's role has changed."""
        for source in [one for one in self.by_id.values() if one.permission is not one.session.permission]:
            if source.permission == source.session.permission:
                source.permission = source.session.permission
                continue
            self.withdraw(source.session, source.frame.number)
            try:
                self._send(self._open(source.session, source.frame, source), WANTS_ALL, is_known=False, is_wider=True)
            except (FilterError, RefusedError) as error:
                self._leave_untracked(source.session, _refusal(source.frame, error))

    # Placed reports -----------------------------------------------------------------------------------------------

    def place(self, placements: Placements) -> None:
        self.placements = placements
        self.changed |= dict.fromkeys(self.by_id)

    def _follow_placements(self, source: OwnSource) -> None:
        if source.placements is not self.placements:
            source.placements = self.placements
            is_gateway = source.frame.summarises or "edge" in details_of(source.frame.card)
            self._set_reports(source, self.placements.fed_by(source.announcement) if is_gateway else {})

    def _set_reports(self, source: OwnSource, reports: dict[str, PlacedReport]) -> None:
        for gauge in (GATEWAYS_GAUGE, SUMMARISING_GAUGE) if source.announced.summarises else (GATEWAYS_GAUGE,):
            self.gateway_counts.update(gauge + name for name in reports)
            for name in source.reports:
                decrement(self.gateway_counts, gauge + name)
        source.owes_reports |= reports != source.reports and source.frame.summarises and bool(source.announced.basis)
        source.reports = reports

    def _with_reports(self, source: OwnSource, reply: InterestChanged) -> InterestChanged:
        """Add a gateway's reports to a reply, or the reason why it gets none."""
        self._follow_placements(source)
        is_owed, source.owes_reports, permission = source.owes_reports, False, source.permission
        if not (source.reports and source.frame.summarises and source.announced.basis):
            return reply
        if not source.announced.summarises:
            return replace(reply, warning=f"no readings are summarised, because {why_unsummarised(permission)}")
        if not is_owed:
            return replace(reply, reports=None)
        publishes = "" if permission.unrestricted_publish else permission.publishes
        return replace(reply, reports=list(source.reports.values()), publishes=publishes)

    # Other connection points --------------------------------------------------------------------------------------

    def received(self, sender: int, message: SourcesWanted) -> None:
        for id, answer in message.answers.items():
            if (source := self.by_id.get(id)) is not None:
                source.answers[sender] = answer
                self.changed[id] = None

    def joined(self, slot: int) -> None:
        """Announce all sources to a new or restarted connection point."""
        for message in _messages([source.announced for source in self.by_id.values()], {}):
            self._peers.send(slot, message)

    def removed(self, slot: int) -> None:
        """Drop the answers of a connection point that has left the cluster."""
        for id, source in self.by_id.items():
            source.answers.pop(slot, None)
            self.changed[id] = None

    def send_announcements(self) -> None:
        if self._unsent_announcements or self._unsent_withdrawals:
            for message in _messages(list(self._unsent_announcements.values()), self._unsent_withdrawals):
                self._peers.send_all(message)
            self._unsent_announcements, self._unsent_withdrawals = {}, {}

    # Interest -----------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        now_ms = self._clock.now_ms
        self._log.tick()
        for source in self._widened:  # only a tick has the current time; a round may follow a long stall
            source.lease_end_ms = now_ms + source.frame.lease_ms
        self._widened.clear()
        while self._timers and self._timers[0][0] <= now_ms:
            time_ms, id = heapq.heappop(self._timers)
            if id in self.by_id:
                self.by_id[id].timers.discard(time_ms)
                self.changed[id] = None

    def deadline_ms(self) -> Deadline:
        if self._widened:
            return SOON
        return min(self._log.deadline_ms(), self._timers[0][0] if self._timers else NO_DEADLINE)

    def update(self, most: int) -> None:
        """Compute the interest in up to `most` changed sources, and send it where that is due."""
        while self._syncing and self._syncing[0][0] <= self._peers.synced:
            _, source_id = self._syncing.popleft()
            self.changed[source_id] = None
        for _ in range(min(most, len(self.changed))):
            if (source := self.by_id.get(self.changed.popitem()[0])) is not None:
                self._follow_placements(source)
                self._merge_answers(source)
                if source.owes_reports and source.reply_ms is None:
                    self._send(source, source.sent, is_known=source.is_known)
                if source.reply_ms is not None and self._check_or_set_timer(source, source.reply_ms):
                    self._send(source, WANTS_ALL, is_known=False)

    def _merge_answers(self, source: OwnSource) -> None:
        answers = [answer for answer in source.answers.values() if answer is not None]
        if len(answers) < len(source.answers) or source.permission.interest == "none" or not self._peers.is_member:
            if source.is_known:  # this connection point has been removed, and gets no more answers
                self._send(source, WANTS_ALL, is_known=False, is_wider=True)
            return
        merge = partial(union, source.announced.basis)
        is_stored = self._stores_all and source.frame.counts_storage
        wanted = WANTS_ALL if is_stored else reduce(merge, answers, WANTS_NOTHING)
        is_wider = not includes(source.sent, wanted)
        if source.narrower is not None:
            source.narrower = merge(source.narrower, wanted)
        if source.is_rate_limited and not self._check_or_set_timer(source, source.not_before_ms):
            source.is_delayed = is_wider
            return
        source.is_delayed = False
        if is_wider or (not source.is_known and wanted == WANTS_ALL):
            self._send(source, merge(source.sent, wanted), is_wider=is_wider)
        self._narrow(source, wanted)

    def _narrow(self, source: OwnSource, wanted: bytes) -> None:
        """Take the next step towards narrower interest: wait NARROW_MS, then sync, then send it."""
        if wanted == source.sent:
            source.narrower = None
            return
        if source.narrower in (None, source.sent):  # no wait has begun, or all of `sent` was wanted again during it
            source.narrower, source.narrow_sync = wanted, 0
            source.narrow_ms = self._clock.now_ms + NARROW_MS * source.is_known  # a first answer does not wait
        if not self._check_or_set_timer(source, source.narrow_ms):
            return
        if not source.narrow_sync:
            source.narrow_sync = self._peers.sync()
            self._syncing.append((source.narrow_sync, source.announced.id))
        elif source.narrow_sync <= self._peers.synced:
            assert source.narrower is not None, "a sync without narrower interest"
            self._send(source, source.narrower)
            self._narrow(source, wanted)  # `wanted` may be narrower still

    def _check_or_set_timer(self, source: OwnSource, time_ms: int) -> bool:
        """Return whether a time has come. If not, the source's interest is computed again at that time."""
        if time_ms > self._clock.now_ms and time_ms not in source.timers:
            source.timers.add(time_ms)
            heapq.heappush(self._timers, (time_ms, source.announced.id))
        return time_ms <= self._clock.now_ms

    def _send(self, source: OwnSource, answer: bytes, *, is_known: bool = True, is_wider: bool = False) -> None:
        frame, now_ms = source.frame, self._clock.now_ms
        if is_known and source.is_rate_limited:
            source.not_before_ms = now_ms + (FILTER_GAP_MS if source.announced.basis else PROBE_GAP_MS)
        if is_wider:
            # Rounds are unique among all sources, so that a late confirmation cannot count for a later announcement.
            source.round, source.lease_end_ms = self.changes + 1, None
            self._widened.append(source)
        self.changes += 1
        source.sent, source.is_known, source.reply_ms = answer, is_known, None
        # The source tests its readings before the role's `set` is applied to them.
        form = tuple(without(conjunction, source.permission.set_values) for conjunction in form_of(answer))
        tree = tree_of_normal(form) if form else None
        text = "" if tree is None else text_of(tree)
        round = source.round if is_wider else 0  # only wider interest needs a confirmation
        reply = InterestChanged(frame.number, frame.version, is_known, bool(answer), text, round, source.warning)
        self._out.write(source.session, self._with_reports(source, reply))


def _refusal(frame: Advertise, error: FilterError | RefusedError) -> InterestChanged:
    position = error.position if isinstance(error, FilterError) else None
    refused = Refused(0, error.code, error.reason, position, error.limit)
    return InterestChanged(frame.number, frame.version, warning=error.reason, refused=refused)


def _messages(announced: list[AnnouncedSource], withdrawn: dict[int, bool]) -> list[SourcesChanged]:
    first = [SourcesChanged([], withdrawn)] if withdrawn else []
    return first + [SourcesChanged(list(batch), {}) for batch in batched(announced, ANNOUNCED_AT_ONCE)]
