"""Changes durable sessions for an operator: queues dead letters again, and resizes or ends the queues of sinks.

The dead-letter file is append-only. A resent letter is therefore recorded by a further line, once the notification is
back in the queue on disk. A crash in between leaves the letter listed, so it can be duplicated but not lost.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec

from cluster.config.sinks import SESSION_VARIABLE, sink_of
from cluster.connection_point.durable.entries import Entries, envelope_of
from cluster.connection_point.durable_lifecycle.durable_sessions import DurableSessions
from cluster.connection_point.journal import DeadLetter
from cluster.connection_point.queue.deduplication import inherit_marks
from cluster.connection_point.queue.guard import fingerprint
from cluster.connection_point.queue.marks import PUBLISHERS_MAX
from cluster.connection_point.queue.recent_publishers import digest_of
from cluster.connection_point.state.counters import Counters
from cluster.connection_point.state.output import Output
from cluster.connection_point.state.records import Session
from cluster.connection_point.state.resident_sessions import ResidentSessions
from cluster.connection_point.state.table import ClientTable
from cluster.messages import COORDINATOR_PEER, ChangeSessions, Explained, Send
from cluster.messages.handover import Mark
from cluster.wire import columns
from cluster.wire.dead_letters import ResentLetter, resent_line
from cluster.wire.sequences import Watermarks
from cluster.wire.sink_queues import PROVISIONAL_VARIABLE, RETIRING_VARIABLE, MarksRequest, sink_id_of

Reply = Callable[[dict[str, Any]], None]


def change_sessions(
    request: ChangeSessions,
    table: ClientTable,
    resident: ResidentSessions,
    sessions: DurableSessions,
    watermarks: Watermarks,
    out: Output,
    counters: Counters,
) -> None:
    def reply(document: dict[str, Any]) -> None:
        counters["dead_letters_resent"] += document.get("resent", 0)
        out.append(Send(COORDINATOR_PEER, Explained(request.question, msgspec.json.encode(document))))

    if request.command == "resend":
        _resend(request.arguments, table, resident, reply)
    elif request.command == "sink_marks":
        _sink_marks(request.arguments, resident, watermarks, reply)
    else:
        _end_sink_sessions(request.arguments, table, resident, sessions, reply)


def _resend(arguments: bytes, table: ClientTable, resident: ResidentSessions, reply: Reply) -> None:
    """Append dead letters to their sessions' queues, and reply with the number of letters for each outcome."""
    outcomes: Counter[str] = Counter()
    lines: list[bytes] = []
    for letter in msgspec.json.decode(arguments, type=list[ResentLetter]):
        durable = resident.find(letter.successor or letter.client_id)
        if durable is not None:
            session = table.touched[durable.number] = table.sessions[durable.number]
            outcome = _queue_again(session, letter)
            outcomes[outcome] += 1
            if outcome == "resent":
                lines.append(resent_line(letter))

    def record() -> None:
        for line in lines:
            resident.journal.write(DeadLetter(line))
        resident.journal.then(lambda: reply(outcomes))

    resident.journal.then(record)


def _queue_again(session: Session, letter: ResentLetter) -> str:
    durable, permission = session.as_durable, session.permission
    numbers = [number for number in letter.subscriptions if number in durable.subscriptions]
    if letter.successor:
        numbers = list(durable.subscriptions)[-1:]
    payload = msgspec.msgpack.encode(letter.attributes)
    if durable.residence.is_cut or RETIRING_VARIABLE in durable.context or PROVISIONAL_VARIABLE in durable.context:
        return "moving"
    if not numbers:
        return "unsubscribed"
    if not permission.unrestricted_receive and not permission.admits(payload):
        return "not_permitted"
    if not durable.queue.half_empty:
        return "queue_full"  # a resent notification must not evict others
    run, packed = (letter.publisher, letter.instance, letter.time_us), columns.pack(columns.UINT32, numbers)
    envelope = envelope_of(packed, letter.rule_facts, fingerprint(durable.receives or "") if letter.rule_facts else b"")
    messages = durable.usage.messages.add([(run, letter.sequence, payload)])
    durable.progress.schedule(durable.queue.push(Entries.of(messages, [envelope])))
    durable.save()
    return "resent"


def _sink_marks(arguments: bytes, resident: ResidentSessions, watermarks: Watermarks, reply: Reply) -> None:
    client_id, inherited = msgspec.json.decode(arguments, type=MarksRequest)
    durable, marks = resident.find(client_id), list[Mark]()
    if durable is None or durable.residence.is_cut:
        reply({})
        return
    if inherited is not None:
        inherit_marks(durable, inherited)
    elif PROVISIONAL_VARIABLE not in durable.context:
        in_use = watermarks if durable.marks is None else durable.marks
        listed = durable.publishers.digests
        latest = in_use.latest(PUBLISHERS_MAX)  # a new queue's limit; listing all marks could take seconds
        marks = [(*key, upto) for key, upto in latest if listed is None or digest_of(key[0]) in listed]
    # A successor must not skip a publication that a crash can still remove from this queue.
    resident.journal.then(lambda: reply({"marks": marks}))


def _end_sink_sessions(
    arguments: bytes, table: ClientTable, resident: ResidentSessions, sessions: DurableSessions, reply: Reply
) -> None:
    """End the sessions of all sinks except the listed ones. Connected and migrating sessions are counted as busy."""
    kept = msgspec.json.decode(arguments, type=set[str])
    sinks = (one for one in resident if sink_of(one.client_id) and SESSION_VARIABLE in one.context)
    removed = [one for one in sinks if sink_id_of(one.client_id) not in kept]
    idle = [one for one in removed if not one.is_connected and one.residence.may_end]
    ended = {one.client_id: one.unsettled for one in idle}
    for one in idle:
        sessions.end(table.sessions[one.number], "removed")
    outcome = {"ended": ended, "busy": len(removed) - len(idle)}
    # Reply once the deletions are on disk. Batch 0 always is, so without deletions the reply is immediate.
    resident.journal.when(resident.journal.gate_batch if idle else 0, lambda: reply(outcome))
