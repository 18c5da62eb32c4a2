"""The frames of the protocol between a client and its connection point.

On the wire, a frame is a little-endian uint32 length followed by that many bytes of msgpack: an array whose first
element is the frame's tag. `codec.py` encodes and decodes frames.

    client                                connection point
    Hello                            ->
                                     <-   Welcome                   or Bye, which closes the connection
    Publish(first_sequence, ...)     ->
                                     <-   Acknowledged(upto, ...)   cumulative; also grants publish credit
    Subscribe | Unsubscribe          ->
    SetContext                       ->                             set the `$names` used in subscriptions
                                     <-   Done | Refused
                                     <-   Notify                    a batch of notifications
                                     <-   NotifyValid               retained messages for a new subscription
                                     <-   NotifyPast                notifications for a subscription with `since`
                                     <-   Skipped                   a rule could not use some readings
    Consumed(count)                  ->                             cumulative; grants delivery credit
    Settle                           ->                             durable sessions: acknowledge single notifications
                                     <-   Ping                      an unresponsive client is disconnected
    Pong                             ->
    Unpublish                        ->                             withdraw a retained message
                                     <-   Done
    CheckFit                         ->                             check a subscription against recent publications
                                     <-   FitChecked
    EmitState                        ->                             re-emit the current state of a rule
                                     <-   Done | Refused
    SetAside                         ->                             durable sessions: pause unread subscriptions
                                     <-   Done | Refused
    Define                           ->                             define, remove or list conditions
                                     <-   Defined | Refused
    ListSources                      ->                             list the announced sources, or their changes
                                     <-   SourcesListed | Refused
    Advertise | Unadvertise          ->                             announce the readings of a source
                                     <-   InterestChanged           whether any subscription wants them
    InterestHeard                    ->
    RenewLease                       ->                             lets unwanted sources stay silent
                                     <-   LeaseRenewed
    AwaitSources                     ->                             wait until a subscription's sources are awake
                                     <-   Done | Refused
    GroupHeartbeat                   ->                             join, stay in, leave or delete a worker group
                                     <-   GroupAssignment
    RenewToken                       ->                             extend the login
                                     <-   TokenRenewed
    Goodbye                          ->                             close cleanly

Per-publication data travels in columns (little-endian arrays inside `bytes`), so that neither side creates an object
per publication. A publication is one msgpack map from attribute name to bool, int64, uint64, finite float64, str or
nil. Its bytes reach the matchers unchanged.
"""

import re
from typing import Any, Literal

import msgspec

from cluster.wire.mqtt_state import DetachedPublication, ReceivedMessage, SentMessage

VERSION = 1

ACKNOWLEDGE_NONE = 0
ACKNOWLEDGE_MATCHED = 1
ACKNOWLEDGE_STORED = 2
ACKNOWLEDGE_SUMMARIES = 3

OVERLOADED = "overloaded: "
"""Prefix of a reason in `Acknowledged.rejected` when the publication was delivered but could not be stored."""

UNTIL_UNPUBLISHED = (1 << 63) - 1
"""The `valid_for_ms` of a publication that is retained until it is unpublished."""

REASON_BYTES = 256
"""Maximum size of the reason for which a client rejects a notification."""

KEY_BYTES = 1024
"""Maximum size of a replacing key, which identifies the retained message that a new one replaces."""

SHARED_POLICY = "shared("
"""Prefix of a shared subscription's `Subscribe.policy`, which has the form `shared(GROUP)`."""

INITIAL_NONE = "none"
INITIAL_VALID = "valid"

PASSIVE = " wakes=false"
"""Follows the policy of a subscription without `Subscribe.wakes`, where it is stored and in the Held frame."""

LEASE_MS_MAX = 86_400_000

EXPIRY_LIMIT = re.compile(r"expires is \d+ s, the limit is (\d+) s")
"""Matches the reason of the Bye that refuses `Hello.expires_s`."""

REDELIVERED, GIVEN, SUSPECT, DELAYED = 1, 2, 4, 8
"""The flags of a durable notification; see `Notify.redelivered`."""


class Frame(msgspec.Struct, frozen=True, array_like=True, tag_field="frame", gc=False):
    """Base class of all client protocol frames."""


# Frames sent by the client


class Referral(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The part of a login that lets an overloaded cluster send a new subscriber to a partner cluster."""

    subscribes_only: bool = False
    """Whether the client will not publish. Otherwise it is referred only if its role cannot publish."""
    declined: list[str] = []
    """The URLs of the partners that this client has just tried in vain."""
    referrer: str = ""
    """In a login at the partner, the id of the cluster that sent the client."""
    served_by: str = ""
    """In the idle connection that a referred client keeps to its own cluster for metering, the partner's URL."""


class Hello(Frame, frozen=True, array_like=True, tag=1, gc=False):
    """The login request, which must be the first frame on a connection and may have at most 4 kB.

    The broker ignores `folds`, `durable_folds`, `shared_rules`, `past` and `knows_empties`. Clients still set them,
    because a broker of 0.26 checks them.
    """

    version: int
    """The client's protocol version. The broker answers a version that it does not support with Bye `version`."""
    client_id: str
    """1 to 128 printable bytes, shown to subscribers as the publisher's name.

    A new connection takes over from an older one with the same id. An id that starts with "/" is prefixed with the user
    name.
    """
    instance: int
    """A random number that the client keeps across reconnects.

    (client_id, instance, sequence) identifies a publication permanently, so retransmissions can be deduplicated.
    """
    receive_window: int
    """Maximum unconsumed notifications that the client accepts. The broker may use a smaller window."""
    durable: bool = False
    """Whether the session outlives the connection.

    One connection point, the session's home, stores its subscriptions and unacknowledged notifications on disk. Other
    connection points answer with Bye `redirect`, or forward the client if they share their ports.
    """
    expires_s: int = 0
    """How long a disconnected durable session is kept. 0 keeps the session's value, or uses the broker's default."""
    max_deliver: int = 0
    """How many unacknowledged deliveries dead-letter a notification. 0 keeps the session's value, or the default."""
    session: int = 0
    """The durable session's number at the last login, or 0. If the number has changed, the broker lists the
    subscriptions."""
    user: str = ""
    """The user name, or "" for a login without one."""
    password: str = ""
    """The user's secret, password or token. Empty with a client certificate or without authentication."""
    folds: bool = False
    """Whether the client can decode rule results (`Notify.facts`), which subscriptions with a rule require."""
    durable_folds: bool = False
    """Whether the client supports rules in a durable session."""
    moving: bool = False
    """Whether the client is migrating from another connection point, where its old session is still open."""
    shared_rules: bool = False
    """Whether the client can decode the results of shared rules (`results.py`)."""
    reports_handed: bool = False
    """Whether the client reports which notifications reached the application. Only those count for `max_deliver`."""
    skips: bool = False
    """Whether the client can decode the Skipped frame."""
    referral: Referral | None = None
    """Set if the client can follow Bye `partner`, or has followed it."""
    past: bool = False
    """Whether the client can decode the NotifyPast frame, which subscriptions with `since` or `warm` require."""
    forwards: bool = False
    """Whether the client is an uplink or link. With `carry` in its role, a frame may hold any MQTT message."""
    reports_progress: bool = False
    """Whether the client forwards the readings of another broker, and answers AskProgress."""
    knows_empties: bool = False
    """Whether the client expects the attribute `kittiwake.empty`. Otherwise it is removed from the notifications."""
    knows_delays: bool = False
    """Whether the client understands bit 3 of `Notify.redelivered`. Otherwise its login ends the delays of refusals."""
    takes_originals: bool = False
    """Whether a durable session gets a split message as one notification, if it matches all of its readings."""

    def __repr__(self) -> str:
        """Omit the password, because frames can appear in logs."""
        return f"Hello(client_id={self.client_id!r}, instance={self.instance}, user={self.user!r})"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Omit the password when the `rich` package prints this frame."""
        return [(name, getattr(self, name)) for name in ("client_id", "instance", "user")]


class Publish(Frame, frozen=True, array_like=True, tag=2, gc=False):
    """A batch of consecutive publications."""

    first_sequence: int
    """Sequence number of the first publication. The publications of a connection are numbered without gaps."""
    acknowledge: int
    """What the publisher waits for: 0 nothing, 1 matching, 2 storage.

    Every level is acknowledged on the wire, because the acknowledgement also grants credit. At level 0, the
    acknowledgement may be delayed by one tick (50 ms) while credit remains. At level 2, the acknowledgement waits until
    the matching publications are on disk in the matched output, which requires `Welcome.stores`.

    Level 3 is level 1 for a gateway's summaries (`InterestChanged.reports`). Each reaches only its report, and none is
    stored or retained.
    """
    lengths: bytes
    """uint32 per publication: its size in `payload`."""
    payload: bytes
    """The publications, concatenated. Each publication is one MessagePack map."""
    valid_for_ms: int = 0
    """How long after acceptance the publications are retained for new subscriptions with `initial="valid"`.

    0 disables retention, and UNTIL_UNPUBLISHED has no expiry. A retransmission restarts the period only if it goes to
    another connection point.
    """
    time_us: int = 0
    """Publication time on the publisher's clock in Unix microseconds, or 0 if not given."""
    keys: list[str] = []
    """The key under which each publication is retained ("" for none), or an empty list if none has one.

    A publication replaces the retained message with the same key, from any publisher. Requires `valid_for_ms`.
    """


ORIGINAL_TIMES = 8
"""How many times larger than its readings the message of an Original frame may be."""


class Original(Frame, frozen=True, array_like=True, tag=27, gc=False):
    """The message whose readings are the publications of the next Publish frame. It has no reply.

    If the cluster's payload rules split it into exactly those readings, the cluster treats them as a split MQTT
    message. Otherwise they are ordinary publications. Up to 5,000 of them need credit only for the first, but
    ordinary publications beyond a rate limit are then rejected. A client that `forwards` may have other payload
    rules: its readings count as they are if its role has `carry` or no restriction, and else their number must agree.
    """

    message: bytes
    """A publication with only the message's content and `topic`. At most 8 times the size of the readings."""


class Compressed(Frame, frozen=True, array_like=True, tag=29, gc=False):
    """A compressed Publish frame."""

    data: bytes
    """The frame without its length, as the next part of the connection's raw DEFLATE stream.

    Each part ends with a sync flush, without the final bytes 00 00 ff ff.
    """


class Subscribe(Frame, frozen=True, array_like=True, tag=3, gc=False):
    """Open the subscription `number`, or atomically replace its filter if it is already open."""

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    number: int
    """Chosen by the client, below 2**20, and kept across reconnects.

    Do not reuse a number: notifications for the closed subscription may still be in flight.
    """
    filter: str
    """The filter as text, or as JSON if it starts with a brace.

    Text may continue with `then` and a rule. The client then receives the rule's results, with `Notify.facts`.
    """
    policy: str
    """The slow-consumer policy. A change applies to publications matched afterwards.

    One of "block", "drop_oldest", "drop_newest", "disconnect" and "latest_per_key(attribute)". Put the attribute in
    backticks if it is not an identifier.
    """
    initial: str = INITIAL_NONE
    """"valid" first delivers the matching retained messages, as NotifyValid.

    Must be "none" for an open subscription and in a durable session.
    """
    again: bool = False
    """Whether an earlier connection had this subscription. If so, the subscription's rule first emits a `restarted`
    notice."""
    wakes: bool = True
    """Whether the subscription counts as interest in the sources that it can match."""
    resume: bytes = b""
    """For a subscription with `since` that an earlier connection had: the latest `NotifyPast.cursor`."""


class Unsubscribe(Frame, frozen=True, array_like=True, tag=4, gc=False):
    """Close the subscription `number`. No notifications for that subscription follow the Done reply."""

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    number: int
    """The number of the subscription to close."""


class Consumed(Frame, frozen=True, array_like=True, tag=5, gc=False):
    """The total number of notifications consumed on this connection, which grants the broker new delivery credit.

    In a durable session, `count` is the position up to which all notifications are acknowledged.
    """

    count: int
    """The total number of consumed notifications, or the acknowledged position in a durable session."""


class Pong(Frame, frozen=True, array_like=True, tag=6, gc=False):
    """The client's answer to the broker's Ping frame."""


class Progress(Frame, frozen=True, array_like=True, tag=34, gc=False):
    """The answer to AskProgress. A client with a backlog sends it when the backlog has been acknowledged."""

    until_us: int
    """All readings that the other broker accepted before this Unix time, by its clock, have been acknowledged."""


LAST_GOODBYE = -1
"""The `Goodbye.expires_s` with which the cluster may delete the deduplication state of the client's instance."""


class Goodbye(Frame, frozen=True, array_like=True, tag=7, gc=False):
    """Close the connection cleanly. Everything that the client has published is still delivered."""

    end_session: bool = False
    """Whether to delete the durable session instead of keeping it for the next connection."""
    expires_s: int = 0
    """How long to keep the durable session. 0 uses the value given at login.

    So does -1, which also promises that the client's instance will never publish again.
    """


class Moved(Frame, frozen=True, array_like=True, tag=8, gc=False):
    """Report to the old connection point that a migrating client has reopened its subscriptions at the new one.

    The old connection point delivers the notifications still in flight, then sends Bye `moved`, and waits up to 60 s
    for the client to close the connection. Notifications that are unconsumed at this frame no longer count against the
    receive window, so up to two windows can be in flight.
    """

    successor: int | None = None
    """The id of the client's new session (`Welcome.successor`), which receives this session's rule state."""


class MoveOver(Frame, frozen=True, array_like=True, tag=15, gc=False):
    """Notify the new connection point that a migrating client's old connection has closed.

    Sent only if Welcome had a `successor`. Until MoveOver arrives, the rules of the reopened subscriptions emit
    nothing, and the broker buffers up to half a queue of other notifications if the client has set `Hello.folds`.

    If the cluster recovers from a crash meanwhile, the broker may close the new connection with Bye `moved`. The client
    then discards what it has received there, opens another connection, and sends Moved again.
    """

    is_whole: bool
    """Whether the client read the old connection to its end. If not, its rules emit a `restarted` notice."""


class Settle(Frame, frozen=True, array_like=True, tag=9, gc=False):
    """Acknowledge, refuse or reject individual notifications of a durable session.

    The broker ignores the positions of notifications that are already acknowledged.
    """

    acknowledged: bytes
    """uint64 positions of processed notifications, in any order."""
    refused: bytes
    """uint64 positions of notifications to redeliver, up to `max_deliver` times."""
    handed: bytes = b""
    """uint64 positions of notifications that were passed to the application and are not acknowledged yet."""
    rejected: tuple[tuple[int, str], ...] = ()
    """(position, reason) of notifications that become dead letters at once. They are applied before the others."""
    waiting: bytes = b""
    """uint64 positions of notifications that the client refuses now or later. They stop using the receive window."""
    delays_ms: bytes = b""
    """Empty, or a uint64 for each of `refused`: how long its redelivery waits in addition to the backoff."""


class Unpublish(Frame, frozen=True, array_like=True, tag=10, gc=False):
    """Withdraw a retained message of this client id. After the Done reply, no new subscription receives it.

    Naming an unknown publication is not an error. A later retransmission of the withdrawn publication is matched but
    not retained.
    """

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    instance: int | None
    """The client instance that sent the publication, or None for any instance."""
    sequence: int
    """The sequence number of the publication to withdraw. Ignored if `key` is given."""
    key: str = ""
    """If not empty, withdraw the publication retained under this key instead, from any publisher."""


class SetAside(Frame, frozen=True, array_like=True, tag=11, gc=False):
    """Pause delivery for the durable subscriptions that have no reader. Requires `Welcome.sets_aside`.

    The notifications of a paused subscription stay on disk within the session's quota, and neither use credit nor block
    others. Delivery resumes when a later SetAside omits the subscription, or another instance of the client connects.
    The request is refused with the code `serving` while one of the subscriptions is still receiving retained
    messages.
    """

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    numbers: bytes
    """uint32 numbers of all paused subscriptions."""
    kept: bytes
    """uint64 positions of the paused subscriptions' notifications that the application holds unacknowledged.

    All other notifications already sent for these subscriptions are redelivered later under new positions.
    """


class CheckFit(Frame, frozen=True, array_like=True, tag=12, gc=False):
    """Ask whether a filter suits the attribute names and types of recent publications."""

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    number: int
    """The number of the open subscription to check."""


class ListSources(Frame, frozen=True, array_like=True, tag=28, gc=False):
    """Ask for the announced sources, or for their changes since an earlier reply."""

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    filter: str
    """A filter on the announced attributes and the details, of at most 2,048 characters and 32 conjunctions."""
    view: str = ""
    """The `view` of the previous reply for the same filter, or "" to list all sources."""
    versions: tuple[int, int] = (0, 0)
    """The `versions` of the previous reply."""


class Define(Frame, frozen=True, array_like=True, tag=20, gc=False):
    """Define, remove or list conditions (`cluster/conditions/`), or retire a device."""

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    action: Literal["define", "replace", "remove", "list", "retire"]
    """`define` is refused if the name already has a different definition, whereas `replace` overwrites it."""
    name: str = ""
    """The name of the condition to define, replace or remove."""
    filter: str = ""
    """The condition's filter, followed by `then` and a rule, as in the Subscribe frame."""
    of: list[str] = []
    """The conditions whose results are the input, instead of readings."""
    device: dict[str, bool | int | float | str] = {}
    """For `retire`: the attribute values of the device whose rule state is deleted.

    The request applies to the subscription `number`, else to the condition `name`, else to all rules in the cluster.
    """
    number: int | None = None
    """For `retire`: the subscription in whose rule the device is retired."""
    severity: str | None = None
    """`info`, `warning`, `critical`, "" for none, or None to keep it."""
    if_revision: str | None = None
    """Refuse a change unless the condition has this revision."""
    place: str | None = None
    """`gateways`, `cluster`, or None to keep it."""


class EmitState(Frame, frozen=True, array_like=True, tag=13, gc=False):
    """Ask a subscription's rule to re-emit its current state, such as the keys for which its condition holds.

    The results arrive before or after Done, as notifications with `Facts.initial` set.
    """

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    number: int
    """The number of the open subscription whose rule should emit its state."""


class SetContext(Frame, frozen=True, array_like=True, tag=14, gc=False):
    """Atomically set the `$name` variables used in the client's filters."""

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    values: dict[str, bool | int | float | str | None]
    """The values of the filters' `$name` variables, by name without the dollar sign. None removes a variable."""
    whole: bool = False
    """Whether to also remove all `$name` variables that `values` does not list."""


class RenewToken(Frame, frozen=True, array_like=True, tag=21, gc=False):
    """Extend the login with a new token for the same user, whose role applies from now on.

    Requires `Welcome.ends_in_ms`. The reply is TokenRenewed.
    """

    token: str
    """The new login token."""

    def __repr__(self) -> str:
        """Omit the token, because frames can appear in logs."""
        return "RenewToken()"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Omit the token when the `rich` package prints this frame."""
        return []


class Advertise(Frame, frozen=True, array_like=True, tag=22, gc=False):
    """Announce the readings of the source `number`, or replace its announcement.

    The reply is InterestChanged. The source is wanted until then. Announcements end with the connection.
    """

    number: int
    """Chosen by the client."""
    filter: str
    """A filter, as text, that each reading of the source satisfies. It may have 16 `or` branches once expanded."""
    optional: list[str] = []
    """The attributes that a reading may omit although `filter` tests them."""
    others: bool = False
    """Whether a reading may have attributes that `filter` does not name."""
    lease_ms: int = 30_000
    """How long the source follows an answer after sending this frame or an answered RenewLease; at most a day."""
    detail: bool = False
    """Whether the answers should have a filter of the wanted readings."""
    version: int = 0
    """Identifies this announcement in the replies. Repeating the source's current version changes only its `card`."""
    generation: int = 0
    """Counts the client instance's connections. A client follows no answer from an earlier connection."""
    card: bytes = b""
    """A description of the source for discovery, which does not affect interest."""
    summarises: bool = False
    """Whether the source is a gateway that can summarise readings for `InterestChanged.reports`."""
    counts_storage: bool = False
    """Whether the readings that the cluster is configured to store count as wanted too."""


class Unadvertise(Frame, frozen=True, array_like=True, tag=23, gc=False):
    """Withdraw the announcement of a source. There is no reply."""

    number: int
    """The source's number."""


class InterestHeard(Frame, frozen=True, array_like=True, tag=24, gc=False):
    """Confirm that a source follows an InterestChanged frame whose `round` is not 0."""

    number: int
    """The source's number."""
    round: int
    """The round of that frame."""


class RenewLease(Frame, frozen=True, array_like=True, tag=25, gc=False):
    """Ask for a LeaseRenewed frame, which restarts the lease of all the client's sources from when this was sent."""


class AwaitSources(Frame, frozen=True, array_like=True, tag=26, gc=False):
    """Wait until every source that can match a subscription sends what matches. The reply is Done or Refused."""

    request: int
    """The id that the client chose for this request. The reply repeats the id."""
    number: int
    """The number of the open subscription."""
    timeout_ms: int
    """After this time the request is refused with the code `timeout`."""


GroupAction = Literal["work", "standby", "pause", "leave", "delete"]


class GroupDefinition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What all members of a worker group must agree on."""

    filter: str = ""
    """The filter and rule. Beyond 200 characters: the first 180, "... ", and the 8-byte BLAKE2b digest in hex."""
    per: str = ""
    """The key that selects a publication's partition, or "" if any partition will do."""
    partitions: int = 1
    """The number of partitions, up to 48."""
    durable: bool = False
    """Whether the group outlives its last member."""
    policy: str = "block"
    """The slow-consumer policy: "block" or "drop_oldest"."""
    wakes: bool = True
    """As in Subscribe."""


class GroupHeartbeat(Frame, frozen=True, array_like=True, tag=40, gc=False):
    """Join a worker group, or renew a member's lease for 10 s. The reply can be lost."""

    member: int
    """The member's number within its client."""
    serial: int
    """Counts the member's heartbeats from 1. The member must ignore the replies to all but the latest."""
    group: str
    """The group's name."""
    action: GroupAction
    """`work` asks for partitions, `standby` only if no other member does, and `pause` for none.

    `leave` has no reply, and `delete` ends a group without members.
    """
    definition: GroupDefinition = GroupDefinition()
    """The group as this member expects it."""
    held: list[int] = []
    """The partitions that the member is opening, reading or finishing."""
    ready: list[int] = []
    """Those of them that have their subscription, with this member's filter."""
    replaces: bool = False
    """Whether the filter of this joining member replaces the group's."""


# Frames sent by the connection point


class Welcome(Frame, frozen=True, array_like=True, tag=65, gc=False):
    """The reply to a successful login, with the broker's limits and capabilities.

    Most capabilities are always true. They are still sent, because the clients of 0.26 check them.
    """

    version: int
    """The broker's protocol version."""
    session: int
    """The session number. A durable session keeps the same number across connections."""
    heartbeat_ms: int
    """Maximum interval between pings. A client reconnects after three silent intervals."""
    publish_window: int
    """Maximum number of unacknowledged publications."""
    publish_window_bytes: int
    """Maximum payload bytes of unacknowledged publications."""
    frame_bytes: int
    """Maximum bytes per frame."""
    attributes: int
    """Maximum attributes per publication."""
    string_bytes: int
    """Maximum bytes per string value."""
    subscriptions: int
    """Maximum open subscriptions per client."""
    resumed: bool = False
    """Whether the durable session already existed."""
    held: bytes = b""
    """uint32 numbers of the resumed session's subscriptions."""
    listed: int = 0
    """How many subscriptions the following Held frames list: all, or 0 if the client already knows this session."""
    stores: bool = False
    """Whether publications may request the acknowledgement level `stored`."""
    sets_aside: bool = False
    """Whether the broker can pause durable subscriptions that have no reader (the SetAside frame)."""
    judges: bool = False
    """Whether the broker can check a subscription against recent publications (the CheckFit frame)."""
    flight_bytes: int = 1 << 20
    """Maximum bytes of notifications sent and not yet reported as consumed."""
    client_id: str = ""
    """The effective client id if it differs from the one in Hello, otherwise ""."""
    replaces: bool = False
    """Whether a retained message can have a key, and so replace the earlier one with that key."""
    context: dict[str, bool | int | float | str] | None = None
    """The session's values for the `$name` variables in filters, or None if the broker does not support them."""
    successor: int | None = None
    """For a migrating client, this session's id, to pass to the old connection point in the Moved frame."""
    defines: bool = False
    """Whether clients can define conditions (named rules that run in the broker) with the Define frame."""
    ends_in_ms: int | None = None
    """Time until the login token expires, or None if the login does not expire."""
    retires: bool = False
    """Whether the Define frame supports the action `retire`."""
    cluster: str = ""
    """The cluster's id: its first name, and digits drawn at random when it was created. It never changes."""
    now_us: int = 0
    """The broker's clock in Unix microseconds, or 0 if unknown. A gateway without a clock dates its readings by it."""
    decompresses: bool = False
    """Whether the broker accepts the Compressed frame."""
    rejects: bool = False
    """Whether the Settle frame supports `rejected`."""
    interest: bool = False
    """Whether the broker reports interest to sources (Advertise), and supports AwaitSources and `Subscribe.wakes`."""
    positions: tuple[int, int] | None = None
    """Durable sessions only: the position up to which nothing is queued, and the highest that may have been sent."""
    lineage: str = ""
    """Changes when the cluster keeps its id but loses retained messages, as in a restore from a backup."""
    receives: str = "all"
    """For a link or sink: `all`, `none`, or the filter that the user's role lets it receive."""
    revises: bool = False
    """Whether the Define frame supports `severity` and `if_revision`."""
    places: bool = False
    """Whether the Define frame supports `place`."""
    groups: bool = False
    """Whether the broker supports worker groups."""
    receives_exactly: str = ""
    """Only from a broker of 0.26: the role's whole filter if it has expressions, which its `receives` leaves out."""
    repeats_ends: bool = False
    """Whether an ended subscription that SetAside resumes receives its `ended` result again, after its backlog."""
    dropped: dict[str, tuple[int, dict[int, int]]] = {}
    """The totals of the Dropped frames that a durable queue has sent to this instance, which may have missed some.
    For each reason: the notifications, and their counts by subscription number."""
    finds_quantities: bool = False
    """Always false. The fields are sent by position, so it keeps its place."""
    delays: bool = False
    """Whether the Settle frame supports `delays_ms`."""
    receive_window: int = 0
    """Durable sessions only: how many notifications may be unacknowledged, at most as many as Hello requests."""


class TokenRenewed(Frame, frozen=True, array_like=True, tag=86, gc=False):
    """The reply to RenewToken."""

    ends_in_ms: int | None
    """Time until the login expires, or None if the login does not expire."""
    refusal: str = ""
    """Why the new token was rejected, or "" if the token was accepted."""


class Acknowledged(Frame, frozen=True, array_like=True, tag=66, gc=False):
    """Cumulative acknowledgement: each publication up to `upto` is either queued for its subscribers or rejected."""

    upto: int
    """0 if nothing was published on this connection yet, in which case the frame only updates the credit."""
    window: int
    """The new maximum number of unacknowledged publications."""
    window_bytes: int
    """The new maximum payload bytes of unacknowledged publications."""
    rejected: list[tuple[int, str]]
    """(sequence, reason) of undelivered publications.

    A reason that starts with "overloaded: " means that the publication was delivered, but the disk was too full to
    store it.
    """
    not_kept: list[tuple[int, str]] = []
    """(sequence, reason) of publications that were delivered but could not be retained for later subscribers."""


class Done(Frame, frozen=True, array_like=True, omit_defaults=True, tag=67, gc=False):
    """The request has taken effect. For example, a new subscription matches everything published from now on."""

    request: int
    """The id of the request that this frame answers."""
    warning: str = ""
    """Explains why the subscription will not receive some of the publications that it asks for."""
    has_deleted: bool = False
    """Whether an Unpublish deleted a retained message. Set only for MQTT clients with a restricted role."""


class Refused(Frame, frozen=True, array_like=True, tag=68, gc=False):
    """The request failed and changed nothing."""

    request: int
    """The id of the request that this frame answers."""
    code: str
    """The kind of error, for programs, such as `filter`, `policy` or `permission`."""
    reason: str
    """The error message, for people."""
    position: int | None
    """The character index of the error in the filter (in the policy, for the code `policy`), or None."""
    limit: int | None
    """The limit that the request exceeded, or None."""


class Facts(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The metadata that a subscription's rule attaches to each notification that it emits."""

    number: int
    """Counts this subscription's results from 1, and restarts when the rule loses its state."""
    what: str
    """The kind of result: entered, left, silent, back, reading, urgent, report, full, forgotten, retired, restarted or
    ended."""
    key: list[bool | int | float | str] | None
    """The values of the rule's `per` attributes, or None if the rule has no keys."""
    at_us: int
    """When the event occurred, in Unix microseconds."""
    since_us: int = 0
    """When the reported state began, in Unix microseconds, or 0."""
    rank: int = 0
    """The key's position in the ranking of a `top` rule, from 1, or 0 for other results."""
    late: bool = False
    """Whether the reading arrived after the rule's clock had passed its timestamp."""
    initial: bool = False
    """Whether this result repeats existing state because the client asked for it (the EmitState frame)."""


class Notify(Frame, frozen=True, array_like=True, tag=69, gc=False):
    """A batch of notifications in delivery order, stored as columns with one entry per notification.

    A rule's report, or a `silent` event for a key that was never seen, has no source publication: its publisher is "",
    its sequence is 0, and its payload holds the reported values. An `ended` result means that the subscription's
    lifetime has expired, or that the rule has stopped at a limit beyond which its results would be wrong. The payload
    of an `ended` result has `code`, `reason` and `limit`, as in Refused.
    """

    runs: list[tuple[str, int, int]]
    """(publisher, instance, acceptance time in Unix microseconds) for each run of consecutive publications."""
    run: bytes
    """uint32 per notification: the index of its publisher's entry in `runs`."""
    sequence: bytes
    """uint64 per notification: the sequence number given by the publisher."""
    lengths: bytes
    """uint32 per notification: the size of its publication in `payload`."""
    matches: bytes
    """uint32 per notification: how many subscriptions matched. `numbers` lists them."""
    numbers: bytes
    """uint32 numbers of the matching subscriptions, concatenated."""
    payload: bytes
    """The publications, concatenated. Each publication is one MessagePack map."""
    positions: bytes = b""
    """Durable sessions only: each notification's uint64 position in the session's queue, from 1.

    Positions increase, except that a notification keeps its position when it is redelivered.
    """
    redelivered: bytes = b""
    """Durable sessions only: a flag byte per notification. Bit 0: possibly delivered before. Bit 1: retained.

    Bit 2: it has used half of its `max_deliver` deliveries, so the application should get it without a batch.
    Bit 3: it was refused on an earlier connection and is not due yet. The client treats it as refused, and gets it
    again when it is due.
    """
    facts: list[Facts] = []
    """Rule results only: one entry per notification, each of which is then for a single subscription.

    A rule may emit a publication more than once, and out of its publisher's order.
    """


class Dropped(Frame, frozen=True, array_like=True, tag=70, gc=False):
    """Reports notifications dropped since the previous Dropped frame, with one frame per reason.

    The broker sends Dropped at most ten times a second, and also before any Notify, Done or Bye frame that would
    otherwise overtake the report.
    """

    reason: str
    """Why the notifications were dropped. `drop_oldest`: they were evicted from a full queue, or from a
    `latest_per_key` subscription at its limit. `drop_newest`: they arrived while the queue was full. `latest_per_key`:
    newer notifications with the same key replaced them. `quota`: the durable session's disk quota was full.
    `max_deliver`: they reached the delivery limit and went to the dead-letter file. `rejected`: the client made them
    dead letters. `closed`: the client closed their durable subscription.
    `incomplete`: a subscription with `partial` has skipped this many gaps in the stored past. `damaged`: a damaged file
    may have left a gap of unknown size, which counts as one. `expired`, `deleted`: they were unread in the client's
    previous session, which has expired or was deleted.
    """
    notifications: int
    """How many notifications were dropped."""
    counts: list[tuple[int, int]]
    """(subscription number, count) pairs. A notification is counted for every subscription that it matched."""
    positions: bytes = b""
    """uint64 positions of dropped notifications that were sent but not acknowledged, and will not be redelivered."""


class Skipped(Frame, frozen=True, array_like=True, tag=77, gc=False):
    """Reports the readings that a subscription's rule has skipped for one reason since the previous such frame.

    The broker sends Skipped at most once a minute per subscription and reason, and only to a client that set
    `Hello.skips`.
    """

    number: int
    """The subscription's number."""
    reason: str
    """Why the rule skipped the readings: no_key, no_time, no_value, future, late or full."""
    count: int
    """The number of skipped readings."""
    detail: str
    """Explains why the rule skipped the latest of the readings."""
    rule: str
    """The kind of rule, such as `when`."""
    has_used: bool
    """Whether the rule has used any reading since it was started or restored."""
    time_us: int = 0
    """When the broker sent the notice, in microseconds since 1970."""

    @property
    def text(self) -> str:
        """The notice as a line for a log."""
        return f"the rule skipped {self.count:,} reading{'s' * (self.count != 1)} ({self.reason}): {self.detail}"


class Ping(Frame, frozen=True, array_like=True, tag=71, gc=False):
    """The broker's liveness check, which the client must answer with a Pong frame."""


class AskProgress(Frame, frozen=True, array_like=True, tag=96, gc=False):
    """Asks a client with `Hello.reports_progress` for one Progress frame, because a rule's timer waits for it."""


class Bye(Frame, frozen=True, array_like=True, tag=72, gc=False):
    """The broker closes the connection after this frame.

    A client reconnects after the codes in RECONNECT_CODES, and after `expired` if it has a new token. A client that has
    logged in successfully before also retries for a while when Hello is answered with `login`.
    """

    code: str
    """Why the connection closes: malformed, version, client_id, timeout, too_large, too_many, over_credit, taken_over,
    slow, shutdown, or one of the following codes. `login`: authentication failed. `expired`: the login's token has
    expired, or its secret was replaced. `permission`: what a sink or link may receive has changed. `moved`: another
    connection of the same client instance has taken over. `redirect`: the durable session is stored by the connection
    point at `address`. `unavailable`: the durable session's connection point is not running or not known yet.
    `durable`: the broker cannot provide the durable session that Hello requested. `partner`: the client should log in
    at the cluster with the URL `address`, or return to its own cluster if there is no address.
    """
    reason: str
    """Why the connection closes, as a message for people."""
    address: str = ""
    """With the code `redirect`, the host:port to connect to instead, or "" to try the same one again."""
    cluster: str = ""
    """With the code `partner`, the id of the cluster that refers the client."""


class Move(Frame, frozen=True, array_like=True, tag=73, gc=False):
    """The client should move: open a session at one of `addresses` (host:port), then send Moved here.

    The old connection works normally until the client sends Moved. A client that does not migrate eventually receives
    Bye `shutdown`.
    """

    addresses: list[str]
    """The host:port of each connection point that the client may migrate to."""


class Held(Frame, frozen=True, array_like=True, tag=74, gc=False):
    """Lists some of the subscriptions that a resumed durable session holds."""

    subscriptions: list[tuple[int, str, str]]
    """(number, filter text, slow-consumer policy) of each subscription."""


class NotifyValid(Frame, frozen=True, array_like=True, tag=75, gc=False):
    """A batch of retained messages that match the new subscription `number`, laid out like the Notify frame.

    NotifyValid frames follow the subscription's Done frame and precede the subscription's first Notify frame. The
    retained messages arrive in each publisher instance's order, and count towards the total in the Consumed frame.
    NotifyValid frames for different subscriptions may interleave. After SetContext, the broker may send further
    retained messages that match the new context values.
    """

    number: int
    """The number of the subscription that the publications match."""
    last: bool
    """Whether this is the final batch, which may be empty."""
    runs: list[tuple[str, int, int]]
    """(publisher, instance, acceptance time in Unix microseconds) for each run of consecutive publications."""
    run: bytes
    """uint32 per publication: the index of its publisher's entry in `runs`."""
    sequence: bytes
    """uint64 per publication: the sequence number given by the publisher."""
    lengths: bytes
    """uint32 per publication: its size in `payload`."""
    payload: bytes
    """The publications, concatenated. Each publication is one MessagePack map."""


class NotifyPast(Frame, frozen=True, array_like=True, tag=78, gc=False):
    """Stored or live notifications of a subscription with `since` that has no rule, in a session that is not durable.

    They count towards the total in the Consumed frame. Each publisher's order holds within the subscription only. After
    `Subscribe.resume`, notifications may be repeated, so the client must track each publisher's last sequence number.
    """

    number: int
    """The subscription's number."""
    rows: Notify
    """The notifications, of which there may be none."""
    initial: bool
    """Whether the subscription is still receiving what was stored before it opened."""
    cursor: bytes
    """Where the subscription can resume after this frame, or empty. The first cursor precedes the Done frame."""


class DefinedCondition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A named rule that the cluster runs and whose results it publishes."""

    name: str
    """The condition's name."""
    text: str
    """The filter and the rule."""
    of: tuple[str, ...]
    """The names of the conditions whose results are its input."""
    kind: str
    """One of "defined", "configured", and "shared" for a rule that subscriptions share."""
    user: str
    """The user who defined it, or ""."""
    state: str
    """One of "starting", "running", "paused" and "failed"."""
    reason: str
    """Why it is paused or has failed."""
    severity: str = ""
    """One of "info", "warning" and "critical", or "" if none is set."""
    revision: str = ""
    """An opaque value for `if_revision`, which changes with the text, sources, severity and place."""
    skipped: int = 0
    """The number of readings that the rule has skipped since it was last edited, moved or loaded from disk."""
    skipped_reason: str = ""
    """The most frequent reason for skipping them."""
    warning: str = ""
    """In the reply to a definition: a message for the user, such as that the rule's state was discarded."""
    place: str = "cluster"
    """Where its readings are aggregated: "cluster" or "gateways"."""


class Defined(Frame, frozen=True, array_like=True, tag=85, gc=False):
    """The reply to Define."""

    request: int
    """The id of the request that this frame answers."""
    conditions: list[DefinedCondition]
    """The conditions that were defined, removed or listed."""
    retired: int = 0
    """The number of rules that had state for a retired device."""


class ListedSource(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An announced source in a SourcesListed frame."""

    id: int
    """Identifies the source among the replies with the same `view`."""
    publisher: str
    """The client id of the source."""
    number: int
    """The source's number within its client."""
    form: bytes
    """The announcement as an OR of ANDs, encoded as in `cluster/language/encoding.py`."""
    details: bytes
    """What the source reports about itself, as a MessagePack map, or empty."""


class SourcesListed(Frame, frozen=True, array_like=True, tag=94, gc=False):
    """The reply to ListSources. It contains only sources from which the user may receive everything."""

    request: int
    """The id of the request that this frame answers."""
    view: str
    """Identifies the connection point's process and the user's permission."""
    versions: tuple[int, int]
    """The position in the list of changes up to which the client knows the sources, and their removals."""
    restarted: bool
    """Whether the listing starts again, so that the client must discard the sources of earlier replies."""
    more: bool
    """Whether the listing is incomplete, so that the client should ask again at once."""
    sources: list[ListedSource]
    """The new and changed sources."""
    gone: list[int]
    """The ids of sources that were removed, or that no longer match. The client ignores unknown ids."""


class FitChecked(Frame, frozen=True, array_like=True, tag=76, gc=False):
    """The reply to CheckFit: whether the subscription can match publications like the recent ones."""

    request: int
    """The id of the request that this frame answers."""
    possible: bool
    """Whether publications with the recently seen attribute names and types could match the filter."""
    publications: int
    """The number of recent publications examined."""
    misfits: list[tuple[str, int, int, list[str], list[str], str]]
    """The predicates that cannot be true, each as the fields of `kittiwake.Misfit`.

    (attribute, publications examined, publications with the attribute, types seen, types required, similar name or "")
    """


class PlacedReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A report for which a gateway may send summaries in place of readings."""

    id: str
    """Identifies this version of the condition in its summaries."""
    filter: str
    """The readings that the report wants."""
    rule: str
    """The report's rule, without `then`."""


class InterestChanged(Frame, frozen=True, array_like=True, tag=87, gc=False):
    """Whether any subscription wants a source's readings: the reply to Advertise, and each later change."""

    number: int
    """The source's number."""
    version: int
    """The `Advertise.version` that this frame is about."""
    known: bool = False
    """Whether this is the cluster's answer. If not, all readings are wanted."""
    wanted: bool = True
    """Whether a subscription may match a reading of the source."""
    filter: str = ""
    """With `Advertise.detail`, a filter that matches each wanted reading, or "" if all or none are wanted."""
    round: int = 0
    """If not 0, more is wanted than before, and the client must reply with InterestHeard."""
    warning: str = ""
    """Why the source does not get the answers that it asked for."""
    refused: Refused | None = None
    """Set if the announcement is invalid or not permitted."""
    reports: list[PlacedReport] | None = []
    """With `Advertise.summarises`: the reports that `wanted` and `filter` leave out, or None if they are unchanged."""
    publishes: str = ""
    """With `reports`: a filter for the readings that the gateway may publish, and so summarise, or "" for all."""


class LeaseRenewed(Frame, frozen=True, array_like=True, tag=88, gc=False):
    """The reply to RenewLease."""


class GroupAssignment(Frame, frozen=True, array_like=True, tag=100, gc=False):
    """The reply to GroupHeartbeat.

    Partition I of N is the durable session `GROUP_ID/I`. Its one subscription has the policy
    `POLICY partition I/N[ temporary][ per KEY]`. A Goodbye in that session promises that the application has
    received only the notifications that were acknowledged or listed in `Settle.handed`.
    """

    member: int
    """The member's number within its client."""
    serial: int
    """The heartbeat that this frame answers. 0 only asks for a heartbeat."""
    group_id: str = ""
    """The prefix of the partitions' client ids."""
    partitions: list[int] | None = None
    """The partitions that the member should hold, or None if the member must ask again."""
    share: int = 0
    """How many partitions the member will have once the others have released theirs. For `delete`, how many remain."""
    is_complete: bool = False
    """Whether all partitions have their subscription. For `delete`, whether all are deleted."""
    refusal: str = ""
    """Why the request has failed, or ""."""
    is_outdated: bool = False
    """Whether another member has replaced the group's filter, so that this one gets no partitions."""
    expires_s: int = 0
    """How long the group is kept without members, or 0 if it has no partitions yet."""


# Frames for MQTT connections only; SDK clients may not send them


class KeepIdentifiers(Frame, frozen=True, array_like=True, tag=30, gc=False):
    """Persist MQTT packet identifiers; None frees one. Done follows once they are on disk, unless `request` is 0."""

    request: int
    sent: dict[int, SentMessage | None] = {}
    received: dict[int, ReceivedMessage | None] = {}


class BeginSession(Frame, frozen=True, array_like=True, tag=31, gc=False):
    """Report that a persistent session's CONNACK was sent. `begins_anew` frees all packet identifiers."""

    begins_anew: bool = False
    ends_with_connection: bool = False
    """Whether the session expiry interval is 0, so that no later connection may resume the session."""


class PublishAgain(Frame, frozen=True, array_like=True, tag=32, gc=False):
    """Retransmit a publication from an earlier connection. The reply is Done once it is acknowledged, or Refused."""

    request: int
    publication: DetachedPublication


class EndTurn(Frame, frozen=True, array_like=True, tag=33, gc=False):
    """Yield to other clients after an MQTT connection has parsed many topic filters. The reply is Done."""

    request: int
    cost_us: int
    """CPU time to charge to the budget for parsing filters. If it is not 0, the reply also waits for that budget."""


class Suspend(Frame, frozen=True, array_like=True, tag=97, gc=False):
    """Stop or resume handling an MQTT client's packets, because its session moves. The reply to a stop is Suspended."""

    is_suspended: bool


class Suspended(Frame, frozen=True, array_like=True, tag=35, gc=False):
    """All requests of a suspended MQTT connection are answered."""


class Relocate(Frame, frozen=True, array_like=True, tag=98, gc=False):
    """Continue a suspended MQTT connection at the connection point in `slot`. A clean session travels in `session`."""

    slot: int
    session: bytes = b""
    unsent_from: int = 0
    """For a persistent session, the first queue position that no connection can have received; otherwise 0."""


class Outdated(Frame, frozen=True, array_like=True, tag=99, gc=False):
    """The MQTT client has a newer login, or has left. The Welcome that follows only admits its publications."""

    has_successor: bool  # whether there is a newer login


class HoldWill(Frame, frozen=True, array_like=True, tag=36, gc=False):
    """The connection point that forwards an MQTT client disconnects it, and expects it to return."""


class DropWill(Frame, frozen=True, array_like=True, tag=37, gc=False):
    """The client of a persistent session has sent a DISCONNECT that discards its will."""


class KeptIdentifiers(Frame, frozen=True, array_like=True, tag=95, gc=False):
    """A resumed MQTT session's packet identifiers in use. `gone` lists sent notifications that no longer exist."""

    sent: dict[int, SentMessage]
    received: dict[int, ReceivedMessage]
    gone: list[int]
    has_expired: bool = False
    """Whether the session ended with its last connection, so that this connection must make a clean start."""
    closed: dict[int, str] = {}
    """The stored filters, by number, of closed subscriptions whose unacknowledged messages will be redelivered."""
    has_gap: bool = False
    """Whether a damaged file may have lost a part of the session."""


ClientFrame = (
    Hello
    | Publish
    | Original
    | Compressed
    | Subscribe
    | Unsubscribe
    | Consumed
    | Pong
    | Progress
    | Goodbye
    | Moved
    | MoveOver
    | Settle
    | Unpublish
    | SetAside
    | KeepIdentifiers
    | BeginSession
    | PublishAgain
    | EndTurn
    | Suspended
    | HoldWill
    | DropWill
    | CheckFit
    | ListSources
    | Define
    | EmitState
    | SetContext
    | RenewToken
    | Advertise
    | Unadvertise
    | InterestHeard
    | RenewLease
    | AwaitSources
    | GroupHeartbeat
)
ServerFrame = (
    Welcome
    | Acknowledged
    | Done
    | Refused
    | Notify
    | NotifyValid
    | NotifyPast
    | Dropped
    | Skipped
    | Ping
    | AskProgress
    | Bye
    | Move
    | Held
    | KeptIdentifiers
    | Suspend
    | Relocate
    | Outdated
    | FitChecked
    | SourcesListed
    | Defined
    | TokenRenewed
    | InterestChanged
    | LeaseRenewed
    | GroupAssignment
)

SESSION_MOVES = "the durable session moves to another connection point"
"""A routine `Bye.reason`, although its code is `unavailable` if there is no address to redirect to."""
DRAINED = Bye("moved", "all that was underway has come")
"""The last frame on the old connection of a client that has moved."""
MOVE_RESTARTS = "a recovery has restarted the move"
"""The `Bye.reason` on the new connection of a moving client, whose old connection still receives everything."""
RECONNECT_CODES = frozenset({"shutdown", "timeout", "slow", "moved", "too_many", "redirect", "unavailable"})
"""The disconnect codes (`Bye.code`) after which a client reconnects.

`moved` is included because, during a migration, the coordinator may learn of the older session last and close the newer
one. `too_many` is included because a burst of connections soon passes.
"""
