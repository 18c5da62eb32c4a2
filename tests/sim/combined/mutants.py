"""Faults in the product that the simulation must find. `test_combined.py` lists features that expose each quickly."""

import re
from contextlib import contextmanager
from pkgutil import resolve_name
from unittest.mock import patch

import numpy as np
from msgspec.structs import replace

from cluster import messages
from cluster.connection_point.durable.batches import NotifyBatch
from cluster.connection_point.journal import RemoveBlock, RemoveRetained, RemoveRule
from cluster.connection_point.queue.chunk import joined
from cluster.language.normal import OneOf
from cluster.wire.frames import LeaseRenewed
from cluster.wire.sequences import Watermarks
from cluster.wire.split import is_split, publications_of


def changed(target, change):
    """Return a mutant that replaces an object by `change(object)`. A leading dot stands for the connection point."""
    target = f"cluster.{'connection_point' * target.startswith('.')}{target}"
    return lambda: patch(target, change(resolve_name(target)))


def around(target, function):
    """`function` gets the original function and its arguments."""
    return changed(target, lambda old: lambda *given, **named: function(old, *given, **named))


def before(target, action):
    return around(target, lambda old, *given: (action(*given), old(*given))[1])


def after(target, action):
    return around(target, lambda old, *given: (old(*given), action(*given))[0])


def returns(target, value=None):
    return around(target, lambda *_, **__: value)


def passes(*kinds):
    return changed(".state.output_gate.PASSES", lambda old: old | set(kinds))


def _sdk_brings_payload(old, self, publication, payloads, *, is_mqtt):
    hidden = publication if is_mqtt else publication.replace(b"\0content", b"?content")
    result = old(self, hidden, payloads, is_mqtt=is_mqtt)
    return result if hidden == publication else result.replace(b"?content", b"\0content")


def _stale_acknowledgement(old, self, session):
    acknowledged = session.publications.acknowledged
    old(self, session)
    session.publications.acknowledged = acknowledged


def _first_role(old, self, user, guest=None, client=""):
    return old(self, user, guest and vars(self).setdefault("first_logins", {}).setdefault(user, guest), client)


def _sleep_until_answered(self, slot):
    self._own.removed(slot)
    for source in self._own.by_id.values():
        if not any(source.answers.values()):
            self._own._send(source, b"")


def _without_gate(old, self, *given, **named):
    with patch.object(self._journal, "gated", {}):
        return old(self, *given, **named)


@contextmanager
def _users_in_force_early():
    """The report waits both at the gate and for the matchers, whose changes wait there too."""
    with passes(messages.UsersInForce)(), MUTANTS["matchers-change-early"]():
        yield


@contextmanager
def _will_ignores_return():
    """The order of the logins and a newer stored will each reveal a return, so both checks are removed."""
    with returns(".mqtt.will_watch.WillWatch.has_returned", False)(), returns(".mqtt.wills.Wills.claims", False)():
        yield


RIGHTS, PERMISSION = "users.publishing_rights.PublishingRights", "users.permission.Permission"
PROGRESS, DIVISION = ".durable.delivery_progress.DeliveryProgress", ".migration.divisions.Division"
SOURCES, EXCHANGES = ".interest.own_sources.OwnSources", "mqtt.exchanges.Exchanges"
SYNC = ".clients.clock_sync.ClockSync"


def _free_with_first_holder(_, entries):
    for message in entries.messages:
        message.holders = 1


def _keep_one_holder(old, store, entries):
    for message in entries.messages:
        message.holders += not message.holders
    old(store, entries)


def _keep_payload(store, message):
    store._by_content[message.number] = message  # under a key that no queue asks for


def _delete_thinned_blocks(old, store):
    return old(store) + [RemoveBlock(block.first) for block in store._thinned]


def _delete_no_block(old, store):
    return [one for one in old(store) if type(one) is not RemoveBlock]


STORE = ".durable.message_store.MessageStore"
STORE_MUTANTS = {
    "message-freed-early": before(f"{STORE}.release", _free_with_first_holder),
    "message-never-freed": around(f"{STORE}.hold", _keep_one_holder),
    "payload-never-freed": after(f"{STORE}._free", _keep_payload),
    "block-deleted-early": around(f"{STORE}.gather", _delete_thinned_blocks),
    "block-never-deleted": around(f"{STORE}.gather", _delete_no_block),
    "block-never-rewritten": returns(f"{STORE}.tick"),
}
"""The explorer has these too."""
MUTANTS = STORE_MUTANTS | {
    # Effects before their write, and duties that end too early
    "no-gate": returns(".journal.Journal.close_gate"),
    "matchers-change-early": around(".routing.changes.PendingChanges.create", _without_gate),
    "ended-session-acknowledges": around(".delivery.notification_intake.NotificationIntake._deliver", _without_gate),
    "end-reported-early": passes(messages.DurableEnded),
    "users-in-force-early": _users_in_force_early,
    "rule-ends-early": changed(".journal.UNGATED", lambda old: old | {RemoveRule}),
    "gate-holds-everything": changed(".state.output_gate.PASSES", lambda old: old - {messages.Publications}),
    "will-deleted-early": before(
        ".mqtt.wills.Wills._ask", lambda self, will: self._journal.write(RemoveRetained(*will.id[:2], -will.id[2]))
    ),
    "older-values-follow": returns(".retained.in_flight.RecentValues.add", {}),
    "fetcher-overtakes": returns(".delivery.older_values.OlderValues.move_ahead", False),
    "qos0-redelivered": changed("mqtt.delivering.REDELIVERED", lambda _: 0),
    # Durable sessions
    "queue-out-of-order": before(f"{PROGRESS}.take", lambda self, *_: len(self.ready) > 1 and self.ready.rotate(1)),
    "no-redelivered-flag": around(f"{PROGRESS}._batch", lambda _, __, rows: NotifyBatch(rows, [False] * len(rows))),
    "promised-before-stored": returns(".delivery.run_tokens.RunTokens.hold_until_stored"),
    "sequences-not-restored": around(
        ".durable_lifecycle.durable_sessions.DurableSessions.restore",
        lambda old, self, found: old(self, found._replace(took=[])),
    ),
    "taken-by-both-homes": around(".durable.moving.take_over", lambda old, *given, **_: old(*given[:-1], [])),
    "marks-end-early": returns(".queue.marks.SessionMarks.tick_expiry", value=True),
    "arrival-counts-as-seen": after("client.core.positions.Positions.arrived", lambda self, at: self.hand(at)),
    "stale-acknowledgement": around(".publishing.publication_intake.PublicationIntake.end", _stale_acknowledgement),
    # MQTT
    "repeated-publish-is-new": returns("mqtt.receipts.Receipts.find"),
    "exchanges-not-resumed": returns(f"{EXCHANGES}.resume"),
    "exchange-before-stored": around(
        f"{EXCHANGES}._write_in_order", lambda _, self, data: self._link.to_client.append(data)
    ),
    "group-deduplicates-like-others": around(
        ".routing.shared_groups.GroupDeliveries.deduplicate",
        lambda _, self, session, chunk, came_before: chunk.select(
            np.flatnonzero(~np.array(came_before or [False] * len(chunk)))
        ),
    ),
    "last-credit-unused": around(
        "mqtt.publishing.MqttPublishing.allow", lambda old, self, upto, window, size: old(self, upto, window - 1, size)
    ),
    "deadline-runs-while-paused": around(
        "mqtt.connection.MqttConnection.tick", lambda old, *given, is_read, **named: old(*given, **named)
    ),
    # Moves
    "login-timed-when-read": around(".clients.login_order.LoginOrder.assign", lambda old, *given: old(*given[:2])),
    "last-report-wins": around(
        "coordinator.sessions.SessionRegistry.handle",
        lambda old, self, one: old(self, replace(one, login_us=1 << 51) if hasattr(one, "login_us") else one),
    ),
    "socket-not-read": returns(".endpoints.mqtt_clients.MqttEndpoint.catch_up"),
    "will-ignores-return": _will_ignores_return,
    "will-known-by-topic": changed("mqtt.publishing._SPARKPLUG_WILL", lambda _: re.compile("")),
    "will-not-copied": returns(".mqtt.will_copies.WillCopies.add"),
    "will-not-held": returns(".mqtt.wills.Wills.hold"),
    "leaves-before-socket": changed(".migration.session_receiver.STEP_MS", lambda _: -1),
    "earlier-marks-stay-behind": around(
        ".migration.handover.keep_marks", lambda old, sessions, _: old(sessions, Watermarks(1))
    ),
    "marks-apply-to-groups": returns(".delivery.notification_intake.shared_numbers", ()),
    # Order in the matched output
    "login-without-sync": around(f"{SYNC}.after", lambda old, self, at, then: then() if at else old(self, at, then)),
    "move-without-sync": returns(".migration.release.ConnectionRelease.is_synced", value=True),
    "cut-without-stamp": returns(".past.cuts.spans_logs", value=False),
    # Roles and split messages
    "payload-not-bound": around(f"{RIGHTS}._with_set", lambda _, self, content, *__: content),
    "filter-sees-attributes-only": returns(f"{RIGHTS}._check_readings"),
    "sdk-brings-payload": around(f"{RIGHTS}.published", _sdk_brings_payload),
    "any-key": around(f"{PERMISSION}.replacing_key", lambda _, self, key, is_mqtt: key),
    "one-role-per-subject": around("users.gate.Gate.permission", _first_role),
    "original-for-last-reading": around(
        f"{PERMISSION}.admits",
        lambda old, self, payload: old(self, publications_of(payload, 1 << 16)[-1] if is_split(payload) else payload),
    ),
    "original-for-each-reading": around(
        ".delivery.split_messages.SplitMessages.restored",
        lambda old, self, session, chunk, repeated: joined([old(self, session, one, repeated) for one in chunk.rows()]),
    ),
    # Divided conditions
    "no-barrier": changed(f"{DIVISION}.needs_barrier", lambda _: False),
    "no-watermarks": before(f"{DIVISION}._save", lambda division: division.stored.marks.clear()),
    "donor-goes-on": after("rules.running.RunningRule.divide", lambda self, *_: setattr(self, "buckets", None)),
    "cut-not-stored": returns(f"{DIVISION}._save"),
    "narrows-early": around(".routing.changes.PendingChanges.update_member", _without_gate),
    # Worker groups
    "partition-released-early": returns("client.groups.member.Member._is_handling", value=False),
    "partition-has-two-owners": around(
        "coordinator.groups._Group.unowned", lambda _, self: set(range(self.definition.partitions))
    ),
    "job-acknowledged-early": after("client.groups.member.Member.take", lambda self, _: self.acknowledge_handed()),
    "dead-member-stays": around(
        "coordinator.groups.GroupLeases._remove", lambda old, *given, has_left: has_left and old(*given, has_left=True)
    ),
    "partitions-ignore-the-key": around(
        ".routing.shared_groups.GroupMember", lambda old, **named: old(**named | {"per": ""})
    ),
    "queue-retires-early": around(".durable_lifecycle.retiring.RetiringQueue.advance", lambda *_: True),
    # Sources
    "missing-answer-is-no": before(
        f"{SOURCES}._merge_answers",
        lambda self, one: not one.is_known and b"" in one.answers.values() and self._send(one, b""),
    ),
    "narrower-before-wider": before(
        f"{SOURCES}._narrow", lambda self, one, wanted: wanted != one.sent and self._send(one, wanted)
    ),
    "lease-from-receipt": before(
        "client.core.sources.Sources.received",
        lambda self, frame: isinstance(frame, LeaseRenewed) and setattr(self, "_renewing_s", self.clock()),
    ),
    "crashed-answer-forgotten": after(".interest.tracker.InterestTracker._restarted", _sleep_until_answered),
    "narrow-box-of-not": around(
        "interest.boxes._range", lambda old, atom: old(replace(atom, negated=False) if type(atom) is OneOf else atom)
    ),
    "unannounced-attribute-passes": returns("interest.announcement.Announcement.misfit", ""),
    "awake-without-confirmation": returns(".interest.awake.Awake._is_up_to_date", value=True),
    "lost-source-forgotten": returns(".interest.awake.Awake.lose"),
    "passive-wakes": returns(".interest.wishes.wakes", value=True),
}
