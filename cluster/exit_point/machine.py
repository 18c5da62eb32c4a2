"""The exit point's state machine: merges matcher results, and delivers each publication once and in order.

A *run* is a publisher's consecutive publications within a batch. It is *settled* when its acknowledgement is sent.

Ordering: each access point numbers the publications for this exit point consecutively. A batch is complete when every
matcher in `expect` has replied. Batches visit different matcher copies and complete in any order, so they are released
(passed on for delivery) strictly by sequence number.

Deduplication: a reconnecting publisher retransmits unacknowledged publications, possibly through another access point
while the originals are in flight. Both reach the same exit point (`view/routing.py`). Each path is
ordered and has no gaps, so the last released sequence per publisher instance identifies duplicates. Duplicates are
acknowledged but not delivered. A batch that holds only device readings needs no state per publisher (`rounds.py`).

Parts: a matcher may answer a costly batch in parts (`wire/parts.py`), each matcher in different ones. The results are
divided until they agree. A round releases about ROUND_NS of work, for which a batch with many matches is divided too.

Pacing: a release costs two lane messages for each receiving connection point. While one of these is saturated, rounds
of readings wait until there are READINGS_PER_RECEIVER for each further receiver, but only until the next tick.

View changes: a *stream* is the traffic from one access point in one epoch. A stream of the new epoch is buffered until
nothing that precedes it can still arrive:

    matchers change                   until the same access point's old stream has ended
    publishers change access points   until all old streams have ended
    publishers change exit points     also until all old exit points have handed over their state (`handover.py`)

Recovery: Recover discards all this state. Unacknowledged publications are retransmitted, and the connection points drop
those they have already delivered. If the matched output shows that a publication originally had no match, it is not
delivered. Publications are appended to the matched output (`written.py`) before they are delivered.
"""

from collections import OrderedDict, defaultdict
from dataclasses import dataclass, field
from itertools import product

from msgspec.structs import replace

from cluster.config import Config
from cluster.exit_point.cuts import Cuts, Progress
from cluster.exit_point.deliveries import deliver_messages, deliveries, joined
from cluster.exit_point.handover import Handover, Pending, Publisher, PublisherKey, Waiting
from cluster.exit_point.matched import matched_places
from cluster.exit_point.rounds import OpenRounds, Round
from cluster.exit_point.settlement import Settlement, settled_before
from cluster.exit_point.shares import BatchShare, combined
from cluster.exit_point.written import Written
from cluster.helpers import fast_paths
from cluster.helpers.deadlines import Deadline, soon_if
from cluster.messages import (
    ACCESS_POINT,
    CONNECTION_POINT,
    COORDINATOR_PEER,
    EXIT_POINT,
    MATCHER,
    Abort,
    AdoptOutput,
    Again,
    Begin,
    ClockSetBack,
    Commit,
    Cut,
    CutBarrier,
    Deliver,
    Delivered,
    EpochDone,
    EpochEnded,
    Event,
    Flush,
    Install,
    Instruction,
    LaneUp,
    Message,
    NameClients,
    NameOutputClients,
    NotStored,
    OutputClock,
    OutputCut,
    OutputMarks,
    OutputSealed,
    OutputState,
    Peer,
    Prepare,
    PublisherSettled,
    PublishersFinished,
    PublisherStates,
    ReadOutput,
    Rebuild,
    Rebuilt,
    Received,
    Recover,
    Result,
    Retire,
    RoundEnded,
    Run,
    SealOutput,
    Send,
    Settled,
    SpareOutput,
    Stored,
    StreamEnd,
    SyncClock,
    SyncOutputClock,
    Tick,
    WritesWait,
)
from cluster.view import View, view_of
from cluster.view.routing import reroutes
from cluster.wire.parts import boundary, divide_result
from cluster.wire.rounds import are_readings, unpacked

PUBLISHERS_MAX = 1_000_000
"""The limit above which idle publishers' deduplication state is evicted; about 1 KB per publisher."""
ROUND_NS = 100_000_000
"""The estimated work after which a round releases no further batch. It allows a million matches.

A connection point has a fixed cost for each receiving client and message, so smaller parts would slow a large fan-out.
"""
READINGS_PER_RECEIVER = 24
PACED_FROM = 2  # a lone reading does not wait, because its publisher may be waiting to send the next


@dataclass(slots=True)
class EpochStream:
    """The publications received through one access point while one cluster view (epoch) was current."""

    next: int = 1
    """The next sequence number to deliver."""
    shares: dict[int, BatchShare] = field(default_factory=dict)  # the waiting batches, by first sequence number
    end: int | None = None
    """The sequence number just past the end of the stream, or None until it is known."""

    def add(self, matcher: int, result: Result) -> None:
        """Add a matcher's result. Where the matchers have divided a batch differently, the smaller part decides."""
        count = sum([run.count for run in result.runs])
        while (share := self.shares.get(result.sequence)) is not None and share.count < count:
            head, result = divide_result(result, share.count)
            share.add(matcher, head)
            count -= share.count
        if share is None:
            share = self.shares[result.sequence] = BatchShare(result.expect, unpacked(result.runs), count)
        elif share.count > count:
            share = self.divide(result.sequence, count)
        assert matcher in share.expect, f"matcher {matcher} answers, {sorted(share.expect)} were asked"
        share.add(matcher, result)

    def divide(self, sequence: int, count: int) -> BatchShare:
        """Divide the share that starts at `sequence` after `count` publications, and return its head."""
        self.shares[sequence], self.shares[sequence + count] = self.shares[sequence].divided(count)
        return self.shares[sequence]


class ExitPoint:
    """The state machine of one exit point."""

    def __init__(self, slot: int, incarnation: int, config: Config) -> None:
        self._peer = Peer(EXIT_POINT, slot)
        self._slot = slot
        self._view: View | None = None
        self._next: View | None = None  # set during a view change, as is `_handover`
        self._handover: Handover | None = None
        self._epoch_done_sent = False
        self._streams: defaultdict[tuple[int, int], EpochStream] = defaultdict(EpochStream)  # by epoch and access point
        self._publishers: OrderedDict[PublisherKey, Publisher] = OrderedDict()  # least recently active first
        self._homes: set[int | None] = set()  # the values of `Run.home` that have occurred in the keys of `_publishers`
        self._gathered: list[BatchShare] = []  # complete and in order, to be released together
        self._released_ns = 0  # the estimated work of this round's releases
        self._behind: dict[tuple[int, int], None] = {}  # the streams that wait for a later round, in that order
        self._receivers: list[int] = []  # the connection points that the last round of several readings went to
        self._saturated: set[int] = set()  # those whose last confirmation has reported saturation
        # The epoch of the last Install or Recover. Messages from earlier epochs are ignored.
        self._oldest_epoch = 0
        self._settlement = Settlement(incarnation)
        self._written = Written(has_store=config.store.url is not None) if config.output.path is not None else None
        self._rounds = OpenRounds(self._settlement, self._track_reading)
        self._rebuild_epoch: int | None = None  # the recovery's epoch, while the output is being scanned
        self._cuts = Cuts(slot, self._progress)
        self._out: list[Instruction] = []
        self.counters = dict.fromkeys(
            ("released", "matched", "unmatched", "rejected", "duplicates", "notifications"), 0
        )
        self.counters |= WritesWait("").gauges()

    def handle(self, event: Event) -> list[Instruction]:
        """Process one event, and return the instructions to execute in order."""
        if isinstance(event, Received):
            # These two types make up most messages, and `isinstance` is five times faster than `match`.
            if isinstance(event.message, Result):
                self._join(event.peer, event.message)
            elif isinstance(event.message, Delivered):
                (self._saturated.add if event.message.is_saturated else self._saturated.discard)(event.peer.slot)
                tokens = event.message.tokens
                self._delivered(self._rounds.confirm(tokens) if self._rounds.by_token else tokens)
            else:
                self._release_gathered()
                self._received(event.peer, event.message)
        elif isinstance(event, RoundEnded):
            self._released_ns = 0
            if self._behind:
                self._catch_up()
            if self._gathered and not self._awaits_readings():
                self._release_gathered()
            if (self._handover is not None and self._handover.step(self._out)) or self._behind:
                self._out.append(Again())
            if self._settlement.acknowledgements:
                self._send_acknowledgements()
        elif isinstance(event, Tick) and self._gathered:
            self._release_gathered()
        elif isinstance(event, Stored | NotStored | OutputMarks | OutputSealed | OutputState):
            self._handle_output_event(event)
        elif isinstance(event, OutputCut):
            self._out += self._cuts.committed(event)
        elif isinstance(event, OutputClock):
            self._out.append(Send(Peer(CONNECTION_POINT, event.connection_point), event.answer))
        elif isinstance(event, WritesWait):
            self.counters.update(event.gauges())
        elif isinstance(event, LaneUp) and event.peer == COORDINATOR_PEER:  # it may have restarted
            self._report_clock()
        out, self._out = self._out, []
        return out

    def deadline_ms(self) -> Deadline:
        return soon_if(self._gathered)

    def _received(self, peer: Peer, message: Message) -> None:
        handover = self._handover
        match message:
            case StreamEnd():
                self._stream_end(message)
            case PublisherSettled():
                self._settled_before(message)
            case Install(epoch):
                self._view = view_of(message)
                self._oldest_epoch = epoch
                self._adopt_orphaned_logs(self._view)
                self._spare_backlogs()
            case NameClients(names, ended, queues, backlogs) if self._written is not None:
                if queues is not None:
                    self._written.set_queues(peer.slot, queues)
                elif backlogs is not None:
                    self._written.backlogs_at[peer.slot] = backlogs
                    self._spare_backlogs()
                else:
                    self._out.append(NameOutputClients(names, ended))
            case NameClients():
                pass
            case PublishersFinished():
                self._discard_publishers(message)
            case Cut():
                # A Cut is ignored during a view change. The connection point repeats it until it is answered.
                if self._view is not None and self._next is None and self._written is not None:
                    self._out += self._cuts.begin(peer.slot, message, self._view)
            case CutBarrier():
                self._out += self._cuts.returned(peer.slot, message)
            case SyncClock():
                self._out.append(SyncOutputClock(peer.slot, message))
            case Rebuild(epoch):
                self._rebuild(epoch)
            case Prepare():
                self._prepare(view_of(message))
            # The next three messages can outlive their view change, if it was aborted or a recovery replaced it. They
            # are then ignored.
            case Begin(epoch):
                if handover is not None and handover.epoch == epoch:
                    handover.begin(self._out)
            case PublisherStates(epoch):
                if handover is not None and handover.epoch == epoch:
                    for key, publisher in handover.arrived(peer.slot, message).items():
                        _, _, home = key
                        self._homes.add(home)
                        self._settle(key, publisher)
                    self._advance_view_change()
            case EpochEnded(epoch):
                if handover is not None and handover.epoch == epoch:
                    handover.epoch_ended(peer.slot, self._out)
                    self._advance_view_change()
            case Commit(epoch):
                # EpochDone is sent when the handover has finished, without waiting for Commit. Commit only repeats it,
                # for a coordinator that has restarted and missed it.
                if self._epoch_done_sent or (self._view is not None and self._view.epoch == epoch):
                    self._out.append(Send(COORDINATOR_PEER, EpochDone(epoch)))
            case Retire(epoch):
                self._retire(epoch)
            case Recover():
                self._recover(view_of(message))
            case Abort(epoch):
                self._next = self._handover = None
                if self._view is not None:
                    self._drop_old_streams()
                self._out.append(Send(COORDINATOR_PEER, Settled(epoch)))
            case _:
                raise AssertionError(f"{self._peer} got {type(message).__name__} from {peer}")

    def gauges(self) -> dict[str, int]:
        unstored = sum(len(one.runs) for one in self._rounds.unstored)
        written = {} if self._written is None else self._written.gauges(unstored)
        sizes = {
            "publishers": len(self._publishers),
            "unacknowledged_runs": len(self._settlement.tokens) + len(self._rounds.by_token),
            "incomplete_shares": sum(len(stream.shares) for stream in self._streams.values()),
        }
        return self.counters | written | sizes

    # Joining -----------------------------------------------------------------------------------------------------

    def _join(self, matcher: Peer, result: Result) -> None:
        assert matcher.layer == MATCHER, f"{self._peer} got a Result from {matcher}"
        key = (result.epoch, result.access_point)
        if result.epoch < self._oldest_epoch:
            return
        stream = self._streams[key]
        if result.sequence < stream.next:
            return  # a duplicate result for a released batch
        stream.add(matcher.slot, result)
        self._release_complete(key)
        if stream.end is not None:
            self._advance_view_change()
        if self._cuts.pending:
            self._out += self._cuts.step()

    def _progress(self) -> Progress:
        return {
            key: (stream.next, max((first + one.count for first, one in stream.shares.items()), default=stream.next))
            for key, stream in self._streams.items()
        }

    def _release_complete(self, key: tuple[int, int]) -> None:
        """Deliver one access point's fully matched batches in order, unless they must wait for a view change."""
        stream = self._streams[key]
        if not stream.shares or not self._may_release(key):
            return
        while (head := stream.shares.get(stream.next)) is not None and len(head.results) == len(head.expect):
            if self._released_ns >= ROUND_NS:
                self._behind[key] = None
                return
            while head.work_ns > 2 * ROUND_NS:  # repeated, because the matches may be unevenly spread
                count = boundary(head.runs, max(head.count * ROUND_NS // head.work_ns, 1))
                if count == head.count:
                    break
                head = stream.divide(stream.next, count)
            self._released_ns += head.work_ns
            del stream.shares[stream.next]
            stream.next += head.count
            # A view change and a cut take everything before `stream.next` as released.
            is_gathering = self._gathered or self._saturated or len(self._streams) > 1  # no batch may overtake
            if is_gathering and self._handover is None and not self._cuts.pending:
                if self._gathered and not are_readings(head.runs) and self._awaits_readings():
                    self._release_gathered()  # in a mixed batch, each of the readings would need its own state
                self._gathered.append(head)
            else:
                self._release(head)

    def _catch_up(self) -> None:
        """Release the batches that earlier rounds had no time for. The streams take turns."""
        while self._behind and self._released_ns < ROUND_NS:
            del self._behind[key := next(iter(self._behind))]
            if key in self._streams:
                self._release_complete(key)
        self._advance_view_change()
        self._out += self._cuts.step()

    def _awaits_readings(self) -> bool:
        """Return whether the gathered batches are rounds that should grow."""
        if self._saturated.isdisjoint(self._receivers):
            return False
        count = sum([one.count for one in self._gathered])
        is_small = PACED_FROM <= count < READINGS_PER_RECEIVER * (len(self._receivers) - 1)
        return is_small and all(are_readings(one.runs) for one in self._gathered)

    def _release_gathered(self) -> None:
        gathered, self._gathered = self._gathered, []
        for share in combined(gathered):
            self._release(share)

    def _release(self, share: BatchShare) -> None:
        """Deduplicate a complete batch, append it to the matched output, deliver it, and track its acknowledgements."""
        results = [share.results[slot] for slot in sorted(share.results)]
        # An earlier reading of these publishers may still be tracked in a round. It needs its own state now, so that
        # the new acknowledgements queue behind it.
        self._rounds.split_for(share.runs)
        # A round has no state per publisher, which both a handover and the report of a rejection need. Every matcher
        # decodes the whole batch, so the first result lists all rejections.
        is_round = self._handover is None and not results[0].rejected and are_readings(share.runs)
        if fast_paths.ENABLED and is_round and (self._written is None or self._written.takes_round(share.runs)):
            self._release_round(share.runs, results)
            return
        awaited: list[Waiting] = []  # the pending acknowledgement of each run
        skipped: set[int] = set()  # batch positions of duplicates, and of publications known to have no match
        skips: list[int] = []  # the number of leading duplicates in each run
        summaries: set[int] = set()  # batch positions of gateways' summaries
        rejected = 0
        first = 0  # the batch position at which the run starts
        runs, share.runs = share.runs, []
        for run in runs:
            key = (run.publisher, run.instance, run.home)
            publisher = self._publisher(key, run)
            duplicates = 0
            # A retransmission can overlap what was released before. Each path is in order, so the duplicates are always
            # at the start of the run.
            if publisher.released >= run.first_sequence:
                duplicates = min(publisher.released - run.first_sequence + 1, run.count)
                skipped.update(range(first, first + duplicates))
                self.counters["duplicates"] += duplicates
            skips.append(duplicates)
            if run.has_summaries:  # they are no readings, so the matched output leaves them out
                summaries.update(range(first, first + run.count))
                skips[-1] = run.count
            share.runs.append(publisher.release(run) if duplicates < run.count else run)
            pending = Pending(0, run.client, run.first_sequence + run.count - 1, [], False, (0, 0, duplicates))
            pending.is_continued = run.is_continued
            # A duplicate is reported with its original outcome, because the publisher may have missed the first report.
            # Only new rejections are counted.
            if results[0].rejected or (duplicates and publisher.refused):
                rejections = [
                    (run.first_sequence + at - first, reason)
                    for at, reason in results[0].rejected
                    if first <= at < first + run.count
                ]
                pending.rejected = publisher.rejected(run, duplicates, rejections)
                newly_rejected = sum(sequence >= run.first_sequence + duplicates for sequence, _ in pending.rejected)
                rejected += newly_rejected
                pending.outcome = (0, newly_rejected, duplicates)
            publisher.pending.append(pending)
            awaited.append((key, publisher, pending))
            first += run.count
        released = share.count - len(skipped)
        written: tuple[tuple[str, int, int], ...] = ()
        if self._written is not None:
            written = self._written.before_recovery(share.runs)  # first, because writing deletes the passed marks
            skipped |= self._written.undelivered(share.runs) - summaries
            if to_write := matched_places(results) - (skipped | summaries if summaries else skipped):
                self._write(share, results, to_write, skips, awaited)
        matched, messages = deliveries(share.runs, results, skipped, awaited, self._settlement.new_tokens)
        if summaries:
            summary_runs = tuple(run for run in runs if run.has_summaries)
            messages = [(slot, replace(message, summaries=summary_runs)) for slot, message in messages]
        self._deliver(
            [(slot, replace(message, written=written)) for slot, message in messages] if written else messages
        )
        counters = self.counters
        counters["released"] += released
        counters["rejected"] += rejected
        counters["matched"] += matched
        counters["unmatched"] += released - matched - rejected
        # A run that waits for neither a connection point nor the disk will get no further event, so it is settled now.
        for key, publisher, pending in awaited:
            if not pending.waits:
                self._settle(key, publisher)

    def _release_round(self, runs: list[Run], results: list[Result]) -> None:
        """Deliver a batch of well-formed device readings, and track the matched ones as one unit if possible."""
        write = rows = 0  # the write that the acknowledgements wait for, and its size
        if self._written is not None and (append := self._written.append_round(runs, results)):
            self._out.append(append)
            write, rows = append.number if append.sync else 0, append.matched.rows
        matched, parts = merged = joined(runs, results, ())
        if len(runs) >= PACED_FROM:
            self._receivers = [part.slot for part in parts]
        self.counters["released"] += len(runs)
        self.counters["matched"] += len(matched)
        if len(matched) < len(runs):
            self.counters["unmatched"] += len(runs) - len(matched)
            unmatched = [run for at, run in enumerate(runs) if at not in matched]
            self._rounds.settle_unmatched(unmatched, write if rows > len(matched) else 0)  # rows need `output.all`
        if not matched:
            return
        tokens = self._settlement.allocate(len(matched))
        self._deliver(deliver_messages(runs, merged, tokens))
        self._rounds.open(runs, merged, tokens, write)

    def _track_reading(self, run: Run, token: int, round_: Round) -> Waiting:
        """Track a released reading like any other run, until all that its round waits for has happened."""
        key = (run.publisher, run.instance, run.home)
        publisher = self._publisher(key, run)
        publisher.released = max(publisher.released, run.first_sequence)
        if self._written is not None:
            publisher.covered = max(publisher.covered, run.first_sequence)
        waits = round_.waits + bool(round_.write)
        pending = Pending(waits, run.client, run.first_sequence, [], False, round_.outcome, round_.waits)
        publisher.pending.append(pending)
        if round_.waits:
            self._settlement.tokens[token] = (key, publisher, pending)
        return key, publisher, pending

    def _deliver(self, messages: list[tuple[int, Deliver]]) -> None:
        for slot, message in messages:
            self.counters["notifications"] += len(message.publication) // 4
            self._out.append(Send(Peer(CONNECTION_POINT, slot), message))

    def _publisher(self, key: PublisherKey, run: Run) -> Publisher:
        """Return the deduplication state of these publications' publisher, creating it if necessary."""
        publisher = self._publishers.get(key)
        if publisher is None:
            if len(self._publishers) >= PUBLISHERS_MAX:
                self._evict_idle()
            publisher = self._publishers[key] = Publisher(first=run.first_sequence)
            self._homes.add(run.home)
            if self._written is not None:
                publisher.covered = self._written.covered(run)
        else:
            self._publishers.move_to_end(key)
        if self._handover is not None:
            self._handover.touched(key)
        return publisher

    def _discard_publishers(self, message: PublishersFinished) -> None:
        """Delete the deduplication state of finished publishers. The first exit point informs the connection points."""
        for key in [(*one, home) for one in message.publishers for home in self._homes]:
            if key in self._publishers and not self._publishers[key].pending:
                del self._publishers[key]
        if self._written is not None:
            self._out.append(self._written.discard(message.publishers))
        if self._view is not None and self._slot == min(self._view.exit_points):
            self._out += [Send(Peer(CONNECTION_POINT, slot), message) for slot in self._view.connection_points]

    def _evict_idle(self) -> None:
        for key, publisher in self._publishers.items():
            if not publisher.pending:
                del self._publishers[key]
                return

    def _write(
        self, share: BatchShare, results: list[Result], places: set[int], skips: list[int], awaited: list[Waiting]
    ) -> None:
        """Append matched publications to the on-disk log.

        `places` holds their batch positions. With `ack="stored"` or a store, acknowledgements wait for a sync.
        """
        assert self._written is not None, "an output that is not written"
        publishers = [publisher for _, publisher, _ in awaited]
        append = self._written.append(results[0].epoch, share.runs, publishers, results, places, skips)
        if append is None:
            return
        self._out.append(append)
        if append.sync:
            first = 0
            for run, waiting in zip(share.runs, awaited, strict=True):
                if run.stored or self._written.has_store:
                    sequences = [run.first_sequence + at for at in range(run.count) if first + at in places]
                    if sequences:
                        waiting[2].waits += 1
                        self._written.wait(append.number, waiting, sequences)
                first += run.count

    # Acknowledging -----------------------------------------------------------------------------------------------

    def _delivered(self, tokens: list[int]) -> None:
        for key, publisher, _ in self._settlement.delivered(tokens):
            self._settle(key, publisher)

    def _settled_before(self, message: PublisherSettled) -> None:
        """Acknowledge the publications that the publisher's previous exit point has reported as delivered."""
        if message.epoch < self._oldest_epoch:
            return
        key = (message.publisher, message.instance, message.home)
        publisher = self._publishers.get(key)
        if publisher is None or not (publisher.pending and publisher.pending[0].former):
            assert self._handover is not None, f"{key} is settled, and was not handed over"
            publisher = self._handover.coming_or_departed(key)
        settled_before(publisher, message)
        if publisher.follower is not None or self._publishers.get(key) is publisher:  # not while it is still arriving
            self._settle(key, publisher)

    def _settle(self, key: PublisherKey, publisher: Publisher) -> None:
        if self._settlement.settle(key, publisher, self._handover, self._out):  # a departed publisher has finished
            self._advance_view_change()

    def _send_acknowledgements(self) -> None:
        known = () if self._view is None else self._view.connection_points
        if self._next is not None:
            known += self._next.connection_points
        self._settlement.send(known, self._oldest_epoch, self._out)

    # Matched output ----------------------------------------------------------------------------------------------

    def _handle_output_event(self, event: Stored | NotStored | OutputMarks | OutputSealed | OutputState) -> None:
        assert self._written is not None, f"{self._peer} has no output"
        match event:
            case OutputMarks(marks, epoch):
                self._written.learn(marks)
                if self._rebuild_epoch is not None and epoch in (None, self._rebuild_epoch):
                    self._out.append(Send(COORDINATOR_PEER, Rebuilt(self._rebuild_epoch)))
                    self._rebuild_epoch = None
            case OutputSealed():
                self._out.append(Flush())
            case OutputState():
                self._written.state = event
                self._report_clock()
                self._settle_stored()
            case Stored():
                self._written.stored(event)
                self._settle_stored()
                self._advance_view_change()
            case NotStored():
                # The shell reports this before the rows are delivered, so their acknowledgements are still pending.
                departed = {} if self._handover is None else self._handover.departed
                if event.owed:
                    self._rounds.split_all()
                for (name, instance, sequence), home in product(event.owed, self._homes):
                    if publisher := self._publishers.get(key := (name, instance, home)) or departed.get(key):
                        self._written.wait_for_space(event.number, key, publisher, sequence)
                self._end_output_waits(self._written.take_failed(event))
                self._advance_view_change()

    def _report_clock(self) -> None:
        """Ask the coordinator for a new epoch if the wall clock was set back in this one."""
        epoch = 0 if self._written is None else self._written.state.stale_epoch
        if self._view is not None and epoch >= self._view.epoch:
            self._out.append(Send(COORDINATOR_PEER, ClockSetBack(epoch)))

    def _settle_stored(self) -> None:
        """Stop waiting for the rows that are durable. A full backlog delays this, but never during a view change."""
        if self._written is not None:
            upto = self._written.durable_upto(may_withhold=self._handover is None)
            self._end_output_waits(self._rounds.stored(upto) + self._written.take_stored(upto))

    def _end_output_waits(self, runs: list[Waiting]) -> None:
        for key, publisher, pending in runs:
            pending.waits -= 1
            if not pending.waits:
                self._settle(key, publisher)

    def _rebuild(self, epoch: int) -> None:
        """After a crash, read each publisher's last written sequence number from the on-disk output, if any."""
        if epoch != self._oldest_epoch:
            return
        if self._written is None:
            self._out.append(Send(COORDINATOR_PEER, Rebuilt(epoch)))
        else:
            assert self._view is not None, "a recovery without a view"
            self._rebuild_epoch = epoch
            self._out.append(ReadOutput(epoch, tuple(self._view.exit_points)))

    def _spare_backlogs(self) -> None:
        """Pass the sinks' positions to the writer, once every connection point has reported those of its own."""
        if self._written is not None and self._view is not None:
            reported, slots = self._written.backlogs_at, self._view.connection_points
            if all(slot in reported for slot in slots):
                self._out.append(SpareOutput(tuple(one for slot in slots for one in reported[slot])))

    def _adopt_orphaned_logs(self, view: View) -> None:
        """Take over and commit the on-disk logs of removed exit points, if this one has the lowest slot."""
        if self._written is not None and view.exit_points and self._slot == min(view.exit_points):
            self._out.append(AdoptOutput(tuple(view.exit_points)))

    def _leave(self) -> None:
        """Leave the cluster after flushing all output and messages."""
        self._out.append(Flush() if self._written is None else SealOutput())

    # A view change -----------------------------------------------------------------------------------------------

    def _prepare(self, view: View) -> None:
        assert self._view is not None, "a second view before a first"
        self._next = view
        self._cuts.pending.clear()
        self._rounds.split_all()
        self._handover = Handover(self._slot, self._view, view, self._publishers)
        self._epoch_done_sent = False
        self._settle_stored()

    def _is_stream_finished(self, epoch: int, access_point: int) -> bool:
        """Return whether all publications from an access point in the given epoch have been forwarded."""
        stream = self._streams[epoch, access_point]
        return stream.next == stream.end

    def _may_release(self, key: tuple[int, int]) -> bool:
        """Return whether a stream may be released, by the table in the module's docstring."""
        epoch, access_point = key
        assert self._view is not None, "a result before a view"
        if epoch == self._view.epoch:
            return True
        assert self._next is not None, f"{self._peer} serves epoch {self._view.epoch}, a result is of {epoch}"
        assert self._handover is not None, "a next view without a handover"
        assert epoch == self._next.epoch, f"{self._peer} serves {self._view.epoch} and {self._next.epoch}, not {epoch}"
        if not (reroutes(self._view, self._next, ACCESS_POINT) or reroutes(self._view, self._next, EXIT_POINT)):
            return self._is_stream_finished(self._view.epoch, access_point)
        return self._handover.released and self._handover.has_all_states

    def _stream_end(self, message: StreamEnd) -> None:
        if self._view is None or message.epoch != self._view.epoch:
            return  # stale message
        stream = self._streams[message.epoch, message.access_point]
        stream.end = message.sequence
        if self._is_stream_finished(message.epoch, message.access_point):  # the next call visits all streams
            self._advance_view_change()

    def _advance_view_change(self) -> None:
        """Hand over publishers, release the new view's waiting batches and report EpochDone, as far as possible."""
        handover = self._handover
        if self._view is None or self._next is None or handover is None:
            return
        view, after = self._view, self._next
        # If a publisher's next exit point committed later rows first, a crash here would leave a gap below its mark.
        waits = self._written is not None and self._written.has_volatile_rows and reroutes(view, after, EXIT_POINT)
        finished = (self._is_stream_finished(view.epoch, slot) for slot in view.access_points)
        if not handover.released and not waits and all(finished):
            self._send_acknowledgements()
            handover.release(self._out)
        for slot in after.access_points:
            self._release_complete((after.epoch, slot))
        if handover.finished and not self._epoch_done_sent:
            self._epoch_done_sent = True
            self._out.append(Send(COORDINATOR_PEER, EpochDone(after.epoch)))

    def _retire(self, epoch: int) -> None:
        if self._next is not None and self._next.epoch == epoch:
            self._view = self._next
            self._next = self._handover = None
            self._drop_old_streams()
        self._out.append(Send(COORDINATOR_PEER, Settled(epoch)))
        if self._view is not None and self._slot not in self._view.exit_points:
            self._leave()

    def _recover(self, view: View) -> None:
        """Discard all in-flight state after a crash in the cluster, and install this cluster view."""
        self._view = view
        self._oldest_epoch = view.epoch
        self._next = self._handover = None
        self._epoch_done_sent = False
        self._cuts.pending.clear()
        self._streams.clear()
        self._publishers.clear()
        self._settlement.reset()
        self._rounds.clear()
        self._rebuild_epoch = None
        if self._written is not None:
            self._written.reset()
        self._adopt_orphaned_logs(view)
        if self._slot not in view.exit_points:
            self._leave()

    def _drop_old_streams(self) -> None:
        """Delete the per-access-point ordering state of all cluster views except the current one."""
        assert self._view is not None, "streams without a view"
        for key in [key for key in self._streams if key[0] != self._view.epoch]:
            assert not self._streams[key].shares, f"{self._peer} drops stream {key} before it is fully released"
            del self._streams[key]
