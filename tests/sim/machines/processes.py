"""The simulated processes: each runs a real state machine, and executes its instructions as the shell would."""

from collections import deque
from typing import Any

from cluster import messages as m
from cluster.coordinator.lease import RENEW_MS
from cluster.coordinator.machine import Coordinator
from cluster.membership.fence import Fence
from cluster.membership.member import SliceMember, make_machine
from tests.sim.client import require

OVERDUE_MS = 250
"""The coordinator's clock pauses while the store has left a request unanswered for this long."""
NOTICED_MS = 2_000
"""How long a slice needs to notice that the store or the object storage does not answer."""
BACKLOG_MS = 6_000
"""How long a machine's output may wait for the object storage before its backlog is full."""
CHECK_MS = 600


class Link:
    """One end of a lane. `queue` holds the messages that `other` has not received."""

    def __init__(self, other, *, dials=False):
        self.other, self.queue, self.is_up, self.dials = other, deque(), False, dials
        self.closes_ms = None  # when this end gives up a connection that has gone silent


class Process:
    """A process on a machine. `writes` are the instructions that wait for the store."""

    handler: Any

    def __init__(self, site, peer, incarnation, machine):
        self.site, self.peer, self.incarnation, self.machine = site, peer, incarnation, machine
        self.is_alive, self.is_touched, self.is_flushing = True, False, False
        self._offset_ms = site.origin_ms() - site.now_ms  # of this process's clock from the site's
        self.links, self.gone, self.writes = {}, {}, deque()
        self.muted = set()  # the incarnations whose messages are discarded, while their Disconnect waits for a write

    def __repr__(self):
        return f"{self.peer} #{self.incarnation} on {self.machine.name}"

    def feed(self, event):
        if self.is_alive:
            self.is_touched = type(event) is not m.RoundEnded
            self.perform(self.handler.handle(event))
            self.site.wake()

    def perform(self, instructions):
        for instruction in instructions:
            self.execute(instruction)

    def execute(self, instruction):
        match instruction:
            case m.Send(peer, message):
                self._send(peer, message)
            case m.Broadcast(peers, message):
                for peer in peers:
                    self._send(peer, message)
            case m.Connect(member):
                other = self.site.slices[member.incarnation]
                if member.peer not in self.links or self.links[member.peer].other is not other:
                    self.links[member.peer] = Link(other, dials=True)
                self.site.dial(self, other)
            case m.Disconnect(member):
                self.gone[member.peer] = max(member.incarnation, self.gone.get(member.peer, 0))
                if member.peer in self.links and self.links[member.peer].other.incarnation <= member.incarnation:
                    del self.links[member.peer]
                    self.feed(m.LaneDown(member.peer))
            case m.Again():
                self.is_touched = True
            case m.PutBack(sender, _, rest):
                self.links[sender].other.links[self.peer].queue.appendleft(rest)
            case m.Flush():
                self.is_flushing = True
            case m.Log(text):
                self.site.note(f"{self}: {text}")

    def _send(self, peer, message):
        if peer in self.links:
            self.links[peer].queue.append(message)
        else:
            assert peer in self.gone or peer.layer == m.OPERATOR, f"{self} has no lane to {peer}"

    def accepts(self, other):
        """Return whether a handshake with another process succeeds. Earlier incarnations are refused."""
        link = self.links.get(other.peer)
        is_newest = link is None or link.other is other or link.other.incarnation < other.incarnation
        return is_newest and other.incarnation > self.gone.get(other.peer, 0)

    def see_flushed(self):
        if self.is_flushing and not any(link.queue for link in self.links.values()):
            self.is_flushing = False
            self.feed(m.Flushed())


class Slice(Process):
    def __init__(self, site, peer, incarnation, machine):
        super().__init__(site, peer, incarnation, machine)
        address = f"slot:{peer.slot}" if peer.layer == m.CONNECTION_POINT else ""
        join = m.Join(incarnation, machine.name, 0, address, 0)
        self.handler = SliceMember(
            peer,
            join,
            make_machine(peer, incarnation, site.config),
            site.config,
            now=m.Tick(site.now_ms + self._offset_ms, time_us=site.time_us()),
        )
        self.fence, self.is_ready = None, False
        self._stored_ms = self._uploaded_ms = site.now_ms  # when it last did not wait for each
        self._waits, self.unheard = (False, False, False), None
        if peer.layer == m.CONNECTION_POINT:
            self.handler = self.fence = Fence(self.handler, site.config)
            disk = site.store.sessions[peer.slot]
            disk.crash()
            self.feed(m.JournalRestored(disk.read(), site.time_us()))
        elif peer.layer == m.EXIT_POINT and site.config.output.path is not None:
            self.feed(m.OutputMarks(site.store.output.marks()))

    def execute(self, instruction):
        site = self.site
        match instruction:
            case m.SendClient(connection, data):
                site.to_client(connection, data)
            case m.SendClients(chunks):
                for connection, data in chunks.items():
                    site.to_client(connection, data)
            case m.CloseClient(connection):
                site.to_client(connection, None)
            case m.PauseClient(connection) | m.ResumeClient(connection) if connection in site.sockets:
                site.sockets[connection].is_paused = type(instruction) is m.PauseClient
                site.sockets[connection].wake()
            case m.ServeClients() | m.SuspendClients():
                self.is_ready = type(instruction) is m.ServeClients
            case m.Store() | m.AppendOutput() | m.ReadOutput() | m.SealOutput():
                self.writes.append(instruction)
            case m.CatchUpClient(number):
                self.feed(m.ClientCaughtUp(number))
            case m.SyncOutputClock(connection_point, request):  # nothing here reads the output in order
                self.feed(m.OutputClock(connection_point, m.ClockSynced(request, (0, 0))))
            case _:
                super().execute(instruction)

    def commit(self):
        """Let the store answer the oldest request."""
        store, instruction = self.site.store, self.writes[0]
        if self.unheard is not None:
            event, self.unheard = self.unheard, None
            self._answer(event)
            return
        if not store.owns(self.peer, self.incarnation):
            self.site.end(self, "the store refuses its write")
            return
        match instruction:
            case m.Store(number):
                store.sessions[self.peer.slot].ask(instruction)
                store.sessions[self.peer.slot].sync()
                self._answer(m.Stored(number))
            case m.AppendOutput(number, matched):
                store.output.slot(self.peer.slot).keep(matched)
                self._answer(m.Stored(number))
            case m.ReadOutput(_, slots):
                store.fence_removed(slots)
                self._answer(m.OutputMarks(store.output.marks()))
            case m.SealOutput():
                self._answer(m.OutputSealed())

    def _answer(self, event):
        if self.site.reaches_store(self.machine):
            self.writes.popleft()
            self.feed(event)
        else:
            self.unheard = event  # the commit has happened, but the way back is cut

    def _report_waits(self, now_ms):
        site = self.site
        if not self.writes or (site.reaches_store(self.machine) and not site.store.is_full):
            self._stored_ms = now_ms
        writes_output = self.peer.layer == m.EXIT_POINT and site.config.output.path is not None
        if not writes_output or site.reaches_objects(self.machine):
            self._uploaded_ms = now_ms
        upload_ms, former = now_ms - self._uploaded_ms, self._waits
        self._waits = now_ms - self._stored_ms > NOTICED_MS, upload_ms > NOTICED_MS, upload_ms > BACKLOG_MS
        if self._waits[0] != former[0]:
            self.feed(m.WritesWait(m.STORE_UNAVAILABLE if self._waits[0] else ""))
        if self._waits[1:] != former[1:]:
            self.feed(m.OutputState(0, 0, 0, 0, self._waits[2], 0, self._waits[1]))

    def tick(self, now_ms):
        site = self.site
        self._report_waits(now_ms)
        own_ms = now_ms + self._offset_ms
        self.feed(m.Tick(own_ms))
        if self.fence is None:  # also once the process has ended
            return
        if not site.reaches_store(self.machine):
            addresses = self.fence.to_probe()
            if addresses and all(not port and site.probe(self.machine, address) for address, port in addresses):
                self.perform(self.fence.confirm(own_ms, own_ms, by_store=False))
        elif site.store.owns(self.peer, self.incarnation):
            self.perform(self.fence.confirm(own_ms, own_ms, by_store=True))
        else:
            site.end(self, "the store names a later owner")


class Leader(Process):
    """A coordinator. Its incarnation is its term, and every instruction after a Persist waits for that write."""

    def __init__(self, site, machine, predecessor):
        was_released = site.store.lease.released
        super().__init__(site, m.COORDINATOR_PEER, site.store.take_lease(), machine)
        self._clock_ms = site.now_ms + self._offset_ms
        self.handler = Coordinator(site.config, *site.store.coordinator.read(), now_ms=self._clock_ms)
        self._ticked_ms = self._renewed_ms = self._written_ms = self._checked_ms = site.now_ms
        self.feed(site.nodes_seen_from(machine))
        if predecessor is not None and not was_released:
            self.handler.machines.presume_silent(predecessor.machine.id)
        self.perform(self.handler.start())

    def execute(self, instruction):
        if self.writes or type(instruction) is m.Persist:
            if not self.writes:
                self._written_ms = self.site.now_ms
            self.writes.append(instruction)
            if type(instruction) is m.Disconnect:
                self.muted.add(instruction.member.incarnation)
            return
        match instruction:
            case m.Spawn(peer, incarnation, _, node):
                require(incarnation not in self.site.spawned, f"safety: incarnation {incarnation} is started twice")
                self.site.spawn(self, peer, incarnation, node)
            case m.Stop(_, incarnation) | m.Kill(_, incarnation):
                site = self.site
                site.doomed.add(incarnation)
                if type(instruction) is m.Kill and site.killed_ms != site.now_ms:
                    site.kills, site.killed_ms = site.kills + 1, site.now_ms
            case _:
                super().execute(instruction)

    def commit(self):
        if not self.site.store.leads(self.incarnation):
            self.site.end(self, "the store refuses its write")
            return
        self.site.store.coordinator.write(self.writes[0])
        if self.site.reaches_store(self.machine):  # otherwise the answer is lost, and it writes the same again
            waiting, self.writes = self.writes, deque()
            waiting.popleft()
            self.perform(waiting)

    def tick(self, now_ms):
        site, passed_ms, self._ticked_ms = self.site, now_ms - self._ticked_ms, now_ms
        if now_ms - self._renewed_ms >= RENEW_MS and site.reaches_store(self.machine):
            if not site.store.leads(self.incarnation):
                site.end(self, "it has lost the lease")
                return
            site.store.renew_lease()
            self._renewed_ms = now_ms
            self.handler.machines.renewed([one.id for one in site.standbys() if site.reaches_store(one)])
        self.feed(site.nodes_seen_from(self.machine))
        is_overdue = bool(self.writes) and now_ms - self._written_ms > OVERDUE_MS
        if not is_overdue and now_ms - self._renewed_ms <= RENEW_MS + OVERDUE_MS:
            self._clock_ms += passed_ms
            self.feed(m.Tick(self._clock_ms))
        if now_ms - self._checked_ms >= CHECK_MS:
            self._checked_ms = now_ms
            for node, target in sorted(self.handler.evictions.checks):
                site.check(self, node, target)
            is_due = self.handler.evictions.must_hand_over or self.handler.drains.must_hand_over
            if is_due and not self.writes and site.reaches_store(self.machine) and self is site.leader:
                site.hand_over()
