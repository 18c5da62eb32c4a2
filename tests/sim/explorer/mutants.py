"""Faults in the product that the explorer must find. `promises.py` and `test_explorer.py` list where."""

from collections import deque
from contextlib import nullcontext
from unittest.mock import patch

from msgspec.structs import replace

from cluster.config.sinks import sink_of
from cluster.connection_point.migration.handover import Step
from cluster.language import encode_normal
from cluster.language.filter import read_filter
from cluster.language.limits import WIDEST_LIMITS
from cluster.wire.groups import group_of
from tests.sim.combined.mutants import STORE_MUTANTS, after, around, returns
from tests.sim.edge.mutants import together

HANDOVERS = ".migration.handover.Handovers"
DURABLE, CLEAN = ".migration.durable_cargo.DurableCargo", ".migration.memory_cargo.MqttCargo"
TAKE_OVER, WILLS = ".durable.moving.take_over", ".mqtt.wills.Wills"
LEAVERS, HOLDER = ".hand_back.leavers.LeavingMembers", ".hand_back.holder.Holder"
PUBLISH = ".mqtt.detached_publishers.DetachedPublishers.publish"


def _by_watermarks(old, intake, session, *given):
    with patch.object(session.queue, "marks", session.queue.marks if session.residence.is_leaving else None):
        return old(intake, session, *given)


def _without_waiting(old, handovers, handover):
    with patch.object(handovers._journal, "then", lambda action: action()):
        old(handovers, handover)


def _keep_copies(_, handovers):
    for one in list(handovers._in[Step.HELD]):
        handovers._hold(one)


def _surviving_successor():
    """Ignore a recovery on both sides. If the donor still cancelled the handover, the move would only stall."""
    receiver = returns(".migration.memory_receiver.MemoryReceiver._close_if_doubtful")
    return together(around(f"{HANDOVERS}.recover", _keep_copies)(), receiver())


def _grant_nothing(former, *_):
    former.take_output()


def _full_window():
    sdk = after("client.core.move.FormerSession.__init__", _grant_nothing)
    return together(sdk(), returns(".queue.flight.Flight.widen")())


def _wider_offer(old, cargo):
    offer, form = old(cargo), encode_normal(read_filter("exists topic", WIDEST_LIMITS).normal_form)
    return replace(offer, subscriptions=[(*one[:3], form) for one in offer.subscriptions])


def _reload_unless_moving(old, permissions, changed):
    with patch.object(permissions._table, "sessions", {}) if _is_moving(permissions._table) else nullcontext():
        old(permissions, changed)


def _is_moving(table):
    return not all(one.residence.is_home for one in table.sessions.values())


def _reversed_queue(old, session):
    *rest, entries = old(session)
    return *rest, [replace(other, position=one.position) for one, other in zip(entries, reversed(entries), strict=True)]


def _kind_of(session):
    if sink_of(session.client_id):
        return "sink"
    return "group" if group_of(session.client_id) else "sdk" if session.mqtt is None else "mqtt"


def _queue_stays_behind(kind):
    """Return a mutant that discards what a durable session of this kind brings in its queue."""

    def take_over(old, session, *given, **named):
        old(session, *given, **named)
        brought = [one for one in session.queue.entries.values() if one.position <= session.progress.inherited_upto]
        for entry in brought if _kind_of(session) == kind else ():
            session.settlement.narrow(entry, b"")

    return around(TAKE_OVER, take_over)


def _without_marks(old, cargo):
    return replace(old(cargo), marks=[]) if sink_of(cargo.client_id) else old(cargo)


def _without_unsent(old, arrivals, endpoint, state):
    endpoint.mqtt._exchanges._queued = deque()
    old(arrivals, endpoint, replace(state, unsent=[]))


def _count_all_as_sent(old, session, *given, **named):
    old(session, *given, **named)
    for position in session.queue.entries:
        session.progress.flag_redelivery(position)


def _forget_exchanges(old, session, *given, **named):
    old(session, *given, **named)
    if session.mqtt is not None:
        session.mqtt.sent, session.mqtt.sent_range = {}, None


def _take_only_keys(old, service, sender, request, **named):
    old(service, sender, replace(request, publications=[one for one in request.publications if one.key]), **named)


def _take_without_keys(old, service, sender, request, **named):
    old(service, sender, replace(request, publications=[replace(one, key="") for one in request.publications]), **named)


def _write_only_sessions(old, wills, will):
    if will.is_in_session:
        old(wills, will)
    else:
        will.batch = wills._journal.present  # it must count as stored, or the coordinator would get a copy


def _end_as_socket_leaves(old, wills, *given):
    if (will := old(wills, *given)) is not None:
        wills._end(will)


def _answer_before_writing(old, wills, connection, session, publication, then):
    old(wills, connection, session, publication, lambda: None)
    then()


def _with_new_identity(old, publishers, client_id, key, permission, publication, *rest):
    instance = publication.instance ^ (publishers._clock.time_us // 1000 & 0xFF) << 4
    old(publishers, client_id, key, permission, replace(publication, instance=instance), *rest)


def _restore_without_hold(old, wills, recovered, sessions, _):
    with patch.object(wills.holds, "hold_s", 0):
        old(wills, recovered, sessions, 0)


MUTANTS = STORE_MUTANTS | {
    "window-stays-full": _full_window,
    "retained-come-again": returns("client.core.served.Served.connecting"),
    "receiver-sends-early": returns(".state.arrival.Arrival.keeps", value=False),
    "copy-survives-recovery": around(f"{HANDOVERS}.recover", _keep_copies),
    "successor-survives-recovery": _surviving_successor,
    "taker-deduplicates": around(".delivery.notification_intake.NotificationIntake._deduplicate", _by_watermarks),
    "retained-copy-follows": returns(".state.records.ClientSubscriptions.remember_retained"),
    "retained-overtakes": returns(".delivery.older_values.OlderValues.move_ahead", value=False),
    "cut-leaves-unstored": around(f"{HANDOVERS}._cut", _without_waiting),
    "frozen-session-forgotten": returns(f"{HANDOVERS}.resume"),
    "filter-widens": around(f"{DURABLE}.offer", _wider_offer),
    "move-hides-reload": around(".subscribing.receive_permissions.ReceivePermissions.install", _reload_unless_moving),
    "queue-arrives-reversed": around(".durable.moving.export", _reversed_queue),
    "change-stays-behind": returns(f"{CLEAN}.must_stay", value=False),
    "durable-queue-stays-behind": _queue_stays_behind("sdk"),
    "partition-queue-stays-behind": _queue_stays_behind("group"),
    "persistent-queue-stays-behind": _queue_stays_behind("mqtt"),
    "sink-queue-stays-behind": _queue_stays_behind("sink"),
    "sink-marks-stay-behind": around(f"{DURABLE}.export", _without_marks),
    "clean-queue-stays-behind": around(".endpoints.arrivals.ConnectionArrivals._join_clean", _without_unsent),
    "moved-queue-counts-as-sent": around(TAKE_OVER, _count_all_as_sent),
    "exchanges-stay-behind": around(TAKE_OVER, _forget_exchanges),
    "keyless-retained-dropped": around(".retained.service.RetainedService._adopt", _take_only_keys),
    "retained-keys-dropped": around(".retained.service.RetainedService._adopt", _take_without_keys),
    "will-never-published": around(PUBLISH, lambda _, *given: given[-1]() if callable(given[-1]) else None),
    "clean-will-never-stored": around(f"{WILLS}._write", _write_only_sessions),
    "donor-deletes-will-early": around(f"{WILLS}.leave", _end_as_socket_leaves),
    "taken-before-will-stored": around(f"{WILLS}.arrive", _answer_before_writing),
    "persistent-will-stays-behind": returns(f"{WILLS}.take_over"),
    "will-changes-identity": around(PUBLISH, _with_new_identity),
    "move-holds-no-will": returns(f"{WILLS}.hold"),
    "crash-holds-no-persistent-will": around(f"{WILLS}.restore", _restore_without_hold),
    "living-copy-not-claimed": returns(f"{WILLS}.claims", value=False),
    "member-takes-its-messages-along": returns(f"{LEAVERS}.session_ended"),
    "unacknowledged-stay-with-member": returns("mqtt.exchanges.Exchanges.shared_messages", ([], [])),
    "late-messages-miss-the-group": returns(f"{LEAVERS}.arrived"),
    "donor-keeps-no-messages": returns(f"{LEAVERS}.session_moved"),
    "abandoned-copy-hands-back-nothing": returns(".hand_back.holder._is_original", value=True),
    "parcels-never-restored": returns(f"{HOLDER}.restore"),
    "rule-state-stays-behind": returns(".migration.durable_cargo.moved_rules", b""),
    "rule-counts-its-buffer-again": around(
        ".rules.rule_resumption.RuleResumption._resume",
        lambda old, self, subscription, state, marks, then: old(self, subscription, state, type(marks)(), then),
    ),
}
