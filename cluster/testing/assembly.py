"""All state machines of a cluster in one process, linked by queues (lanes). The caller schedules each delivery.

`LocalCluster` delivers every message at once. The simulator delivers one at a time, in an order that it chooses. These
lanes never lose messages; reconnection is the job of `wire/lane.py`, which has its own tests.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from cluster.config import Config
from cluster.coordinator.machine import Coordinator
from cluster.coordinator.stored_state import Operation, StoredState, decode_operation, decode_state
from cluster.membership.member import SliceMember, make_machine
from cluster.messages import (
    CONNECTION_POINT,
    COORDINATOR,
    COORDINATOR_PEER,
    EXIT_POINT,
    OPERATOR,
    AdoptOutput,
    Again,
    Answer,
    AppendOutput,
    Authenticate,
    Authenticated,
    Broadcast,
    CatchUpClient,
    ClientCaughtUp,
    ClockSynced,
    CloseClient,
    Connect,
    CutOutput,
    DiscardOutputMarks,
    Disconnect,
    Event,
    Flush,
    Flushed,
    Instruction,
    Join,
    JournalRestored,
    Kill,
    LaneDown,
    LaneUp,
    Message,
    NameOutputClients,
    NotStored,
    OperatorRequest,
    OutputClock,
    OutputMarks,
    OutputSealed,
    OutputState,
    Peer,
    Persist,
    PutBack,
    ReadOutput,
    ReadPast,
    Received,
    RoundEnded,
    SealOutput,
    Send,
    SendClient,
    SendClients,
    ServeClients,
    SpareOutput,
    Spawn,
    Status,
    StatusRequest,
    Stop,
    Store,
    Stored,
    SuspendClients,
    SyncOutputClock,
    Tick,
)
from cluster.testing.matched_disk import MatchedDisk
from cluster.testing.session_disk import SessionDisk
from cluster.users.gate import PasswordCheck

type ClientOutput = Callable[[Peer, int, bytes | None], None]
"""A callback with a connection point, a connection number, and the bytes to send, or None to close it."""


class CoordinatorDisk:
    """An in-memory replacement for the coordinator's file."""

    def __init__(self) -> None:
        self._memory: bytes | None = None  # the encoded StoredState
        self._entries: dict[int, bytes] = {}  # the encoded operations, by number

    def write(self, persist: Persist) -> None:
        self._memory = persist.memory
        if persist.entry is not None:
            self._entries[persist.entry[0]] = persist.entry[1]

    def read(self) -> tuple[StoredState | None, list[Operation]]:
        memory = None if self._memory is None else decode_state(self._memory)
        return memory, [decode_operation(self._entries[number]) for number in sorted(self._entries)]


class Assembly:
    """The state machines of a whole cluster in one process, and the message queues (lanes) between them.

    A driver can inject latency or faults by replacing the hooks `starter`, `stopper`, `checker` and `instruct`.

    Args:
        nonce: The digits of the cluster's id. Without them, the cluster has no id.
        now_ms: The monotonic clock, from which `tick` takes the time.
        origin_ms: Returns the time at which a new process's own clock starts. By default, all processes use `now_ms`.
        can_share: Passed to the coordinator. The caller must then model the processes that `Spawn` names.
    """

    def __init__(
        self,
        config: Config,
        client_output: ClientOutput,
        wall_us: Callable[[], int] = lambda: 0,
        nonce: str = "",
        *,
        now_ms: Callable[[], int] = lambda: 0,
        origin_ms: Callable[[], int] | None = None,
        can_share: bool = False,
    ) -> None:
        self._now_ms, self._origin_ms = now_ms, origin_ms
        self._offsets_ms: dict[Peer, int] = {}  # of each process's clock from `now_ms`
        self._can_share = can_share
        self._config = config
        self._client_output = client_output
        self.disk = CoordinatorDisk()
        self.matched_disk = MatchedDisk(keeps_payloads=config.output.payloads)
        self.session_disks: dict[Peer, SessionDisk] = {}
        self.wall_us = wall_us
        """The wall clock for new connection points: a function that returns Unix microseconds, or 0 for no time."""
        self.coordinator = Coordinator(config, now_ms=self.start_clock(COORDINATOR_PEER), can_share=can_share)
        self.roles: dict[Peer, SliceMember] = {}  # the running slices
        self.incarnations: dict[Peer, int] = {}
        self.lanes: dict[tuple[Peer, Peer], deque[Message]] = {}
        """The messages in flight by (sender, receiver), oldest first. Empty queues have no entry."""
        self.serving: set[Peer] = set()
        """The connection points that accept clients."""
        self.touched: set[Peer] = set()
        """The processes that need a `drain` call, because they have had an event or asked for another round."""
        self.is_saturated = False  # passed to all processes in RoundEnded
        self._again: set[Peer] = set()  # the processes that have asked for another round (`Again`)
        self._flushing: set[Peer] = set()  # the processes that wait for their outgoing lanes to empty (`Flush`)
        self._answers: deque[Status | Answer] = deque()  # replies to operators
        self._linked: dict[tuple[Peer, Peer], int] = {}  # (peer, other) -> the incarnation of other that it knows
        self._gone: set[tuple[Peer, Peer]] = set()  # (peer, other): peer has disconnected from other
        self.starter: Callable[[Peer, int], None] = self.spawn
        self.stopper: Callable[[Peer, int], None] = self.stop
        self.checker: Callable[[Any], Any] = lambda check: check.run() if isinstance(check, PasswordCheck) else None
        """Runs a login check synchronously. The default checks passwords and queries no user directory."""
        self.instruct: Callable[[Peer, list[Instruction]], list[Instruction]] = lambda _, instructions: instructions
        """A test hook that filters the actions a state machine asks for. By default, all are performed."""
        self._perform_all(COORDINATOR_PEER, self.coordinator.start(nonce))

    def start_clock(self, peer: Peer) -> int:
        """Give a new process its monotonic clock, and return the time on it."""
        self._offsets_ms[peer] = 0 if self._origin_ms is None else self._origin_ms() - self._now_ms()
        return self.now_ms(peer)

    def now_ms(self, peer: Peer) -> int:
        return self._now_ms() + self._offsets_ms[peer]

    def tick(self, peer: Peer) -> None:
        self.feed(peer, Tick(self.now_ms(peer)))

    def feed(self, peer: Peer, event: Event) -> None:
        handler = self.coordinator if peer == COORDINATOR_PEER else self.roles.get(peer)
        if handler is None:
            return  # the peer has stopped
        self.touched.add(peer)
        self._perform_all(peer, handler.handle(event))

    def deliver(self, sender: Peer, receiver: Peer) -> Message:
        """Deliver the oldest message in flight from `sender` to `receiver`, and return it."""
        message = self.take(sender, receiver)
        self.feed(receiver, Received(sender, message))
        self.see_flushed(sender)
        return message

    def take(self, sender: Peer, receiver: Peer) -> Message:
        """Remove and return the oldest message in flight from `sender` to `receiver`, without delivering it."""
        lane = self.lanes[sender, receiver]
        message = lane.popleft()
        if not lane:
            del self.lanes[sender, receiver]
        return message

    def see_flushed(self, sender: Peer) -> None:
        """Complete a simulated process's pending flush, if none of its messages is still in flight."""
        if sender in self._flushing and not any(lane[0] == sender for lane in self.lanes):
            self._flushing.discard(sender)
            self.feed(sender, Flushed())

    def drain(self, peer: Peer) -> None:
        """Signal to a simulated process that no more input is pending, so that it flushes its batches."""
        self._again.discard(peer)
        log = self.matched_disk.slots.get(peer.slot) if peer.layer == EXIT_POINT else None
        if log is not None and (epoch := log.clock.stale_epoch(log.wall_us())) != log.stale_epoch:
            log.stale_epoch = epoch
            self.feed(peer, OutputState(0, 0, 0, 0, False, 0, stale_epoch=epoch))
        self.feed(peer, RoundEnded(is_saturated=self.is_saturated))
        if peer not in self._again:
            self.touched.discard(peer)

    def unsynced(self) -> list[Peer]:
        """Return the connection points and exit points that have unsynced writes."""
        waiting = [peer for peer, disk in sorted(self.session_disks.items()) if disk.waiting and peer in self.roles]
        logs = sorted(self.matched_disk.slots.items())
        writers = [Peer(EXIT_POINT, slot) for slot, log in logs if log.wanted > log.synced]
        return [*waiting, *(peer for peer in writers if peer in self.roles)]

    def sync(self, peer: Peer, count: int | None = None) -> None:
        """Simulate a disk sync for a process, and confirm the writes to it.

        For a connection point, `count` limits the sync to that many of the oldest write batches.
        """
        if peer.layer == EXIT_POINT:
            upto = self.matched_disk.slot(peer.slot).sync()
        else:
            upto = self.session_disks[peer].sync(count)
        if upto is not None:
            self.feed(peer, Stored(upto))

    def connection_points(self) -> list[Peer]:
        return sorted(peer for peer in self.roles if peer.layer == CONNECTION_POINT)

    def spawn(self, peer: Peer, incarnation: int) -> None:
        """Start a simulated broker process and connect it to the coordinator."""
        machine = make_machine(peer, incarnation, self._config)
        address = f"in-process:{peer.slot}" if peer.layer == CONNECTION_POINT else ""
        join = Join(incarnation, "in-process", 0, address, 0)
        now = Tick(self.start_clock(peer), time_us=self.wall_us())
        self.roles[peer] = SliceMember(peer, join, machine, self._config, now=now)
        self.incarnations[peer] = incarnation
        if peer.layer == CONNECTION_POINT:
            disk = self.session_disks.setdefault(peer, SessionDisk())
            disk.crash()  # discard the unsynced writes of an earlier incarnation
            restored = JournalRestored(disk.read(), now.time_us)
            if any(restored.memory):
                self.feed(peer, restored)
            elif restored.now_us:
                self.roles[peer].handle(restored)  # nothing to restore, but some parts write only from then on
        if peer.layer == EXIT_POINT and self._config.output.path is not None:
            self.matched_disk.slot(peer.slot).begin()
            self.feed(peer, OutputMarks(self.matched_disk.marks()))
        self._linked[COORDINATOR_PEER, peer] = incarnation
        self.feed(COORDINATOR_PEER, LaneUp(peer))
        self.feed(peer, LaneUp(COORDINATOR_PEER))

    def stop(self, peer: Peer, incarnation: int) -> None:
        """Stop a simulated broker process, and discard all undelivered messages to and from it."""
        if self.incarnations.get(peer) != incarnation:
            return
        del self.roles[peer], self.incarnations[peer]
        for known in (self.serving, self.touched, self._again, self._flushing):
            known.discard(peer)
        if peer in self.session_disks:
            self.session_disks[peer].crash()
        for lane in [lane for lane in self.lanes if peer in lane]:
            del self.lanes[lane]

    def _perform_all(self, peer: Peer, instructions: list[Instruction]) -> None:
        for instruction in self.instruct(peer, instructions):
            self.perform(peer, instruction)

    def perform(self, peer: Peer, instruction: Instruction) -> None:
        match instruction:
            case Send(receiver, message):
                self._put(peer, receiver, message)
            case Broadcast(receivers, message):
                for receiver in receivers:
                    self._put(peer, receiver, message)
            case SendClient(connection, data):
                self._client_output(peer, connection, data)
            case SendClients(chunks):
                for connection, data in chunks.items():
                    self._client_output(peer, connection, data)
            case CloseClient(connection):
                self._client_output(peer, connection, None)
            case CatchUpClient(connection):
                self.feed(peer, ClientCaughtUp(connection))
            case Connect(member):
                if self.incarnations.get(member.peer) != member.incarnation:
                    return  # that incarnation has died
                if self._linked.get((peer, member.peer)) != member.incarnation:
                    # Discard the messages exchanged with an earlier incarnation.
                    self.lanes.pop((peer, member.peer), None)
                    self.lanes.pop((member.peer, peer), None)
                self._linked[peer, member.peer] = member.incarnation
                self._linked[member.peer, peer] = self.incarnations[peer]
                self.feed(member.peer, LaneUp(peer))
                self.feed(peer, LaneUp(member.peer))
            case Disconnect(member):
                self._disconnect(peer, member.peer, member.incarnation)
            case ServeClients():
                self.serving.add(peer)
            case SuspendClients():
                self.serving.discard(peer)
            case Again():
                self._again.add(peer)
            case PutBack(sender, _, rest):
                self.lanes.setdefault((sender, peer), deque()).appendleft(rest)
            case Flush():
                self._flushing.add(peer)
                self.see_flushed(peer)
            case Spawn(spawned, incarnation, _):
                self.starter(spawned, incarnation)
            case Stop(stopped, incarnation) | Kill(stopped, incarnation):
                self.stopper(stopped, incarnation)
            case Persist():
                self.disk.write(instruction)
            case Store():
                self.session_disks[peer].ask(instruction)
            case AppendOutput(number, matched):
                if not self.matched_disk.slot(peer.slot).append(instruction):
                    self.feed(peer, NotStored(number, matched.rows, "overloaded: the output's disk is full"))
            case Authenticate(connection, check):
                self.feed(peer, Authenticated(connection, self.checker(check)))
            case NameOutputClients(names):
                self.matched_disk.slot(peer.slot).names.update(names)
            case SpareOutput():
                pass  # this output deletes nothing
            case DiscardOutputMarks(publishers):
                for key in publishers:
                    self.matched_disk.slot(peer.slot).marks.remove(key)
            case ReadOutput(_, active):
                self.sync(peer)
                for slot, log in self.matched_disk.slots.items():
                    if slot not in active:
                        log.durable = len(log.rows)
                self.feed(peer, OutputMarks(self.matched_disk.marks()))
            case SealOutput():
                self.feed(peer, OutputSealed())
            case CutOutput():
                self.feed(peer, self.matched_disk.cut(peer.slot, instruction))
            case SyncOutputClock(connection_point, request):
                latest = self.matched_disk.slot(peer.slot).clock.advance(request.floor or (0, 0))
                self.feed(peer, OutputClock(connection_point, ClockSynced(request, latest)))
            case ReadPast():
                self.feed(peer, self.matched_disk.read(instruction))
            case AdoptOutput():
                pass  # the in-memory output has no files to seal
            case _:
                pass  # socket-level flow control is not modelled

    def request(self, message: StatusRequest | OperatorRequest) -> Status | Answer | None:
        """Send an operator's request to the coordinator, and return the reply, or None if there is none yet."""
        self.feed(COORDINATOR_PEER, Received(Peer(OPERATOR, 0), message))
        return self.take_answer()

    def take_answer(self) -> Status | Answer | None:
        """Remove and return the coordinator's oldest reply to an operator, or None if there is none."""
        return self._answers.popleft() if self._answers else None

    def _put(self, sender: Peer, receiver: Peer, message: Message) -> None:
        if receiver.layer == OPERATOR:
            assert isinstance(message, Status | Answer), f"{type(message).__name__} to an operator"
            self._answers.append(message)
            return
        if receiver.layer != COORDINATOR:
            known = self._linked.get((sender, receiver))
            if known is None:
                assert (sender, receiver) in self._gone, f"{sender} has no lane to {receiver}"
                return
            if known != self.incarnations.get(receiver):
                return  # the receiver has died and the sender does not know yet
        self.lanes.setdefault((sender, receiver), deque()).append(message)

    def _disconnect(self, peer: Peer, other: Peer, incarnation: int) -> None:
        self._gone.add((peer, other))
        if self._linked.get((peer, other), incarnation + 1) <= incarnation:  # linked, and not to a later incarnation
            del self._linked[peer, other]
            self.lanes.pop((peer, other), None)
            self.lanes.pop((other, peer), None)
            self.feed(peer, LaneDown(other))
            self.see_flushed(peer)
