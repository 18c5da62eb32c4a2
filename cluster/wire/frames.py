"""The frames that a client and its connection point send to each other.

On the wire a frame is a little-endian uint32 length and that many bytes of msgpack: an array whose first element is
the frame's tag. `codec.py` turns one into the other; nothing is ever decoded without a type.

Conversation:

    client                                connection point
    Hello                            ->
                                     <-   Welcome                   (or Bye, and the connection closes)
    Publish(first_sequence, ...)     ->
                                     <-   Acknowledged(upto, window, ...)   cumulative; also the publisher's credit
    Subscribe / Unsubscribe          ->
    SetContext                       ->                             the values of `$names` in its subscriptions
                                     <-   Done(request) or Refused(request, ...)
                                     <-   Notify(...)               many notifications in columns
    Consumed(count)                  ->                             cumulative; the subscriber's credit
    Settle(...)                      ->                             of a durable session: single notifications
                                     <-   Ping                       at the server's pace; it ends a silent connection
    Pong                             ->
                                     <-   NotifyValid(...)          valid publications, for a new subscription
    Unpublish                        ->
                                     <-   Done(request)
    Judge                            ->                             can this subscription match what is published?
                                     <-   Judged(...)
    TellAgain                        ->                             what holds now, by a subscription's rule
                                     <-   Done(request) | Refused(request, ...)
    SetAside(...)                    ->                             of a durable session: subscriptions without a reader
                                     <-   Done(request) | Refused(request, ...)
    Define                           ->                             defines, removes or lists conditions
                                     <-   Defined(request, ...) | Refused(request, ...)
    RenewToken                       ->                             a new token, before the login ends
                                     <-   TokenRenewed(...)
    Goodbye                          ->                             a clean end

What belongs to single publications travels in columns: little-endian arrays inside `bytes`, so that neither side makes
an object for each. A publication is one msgpack map, attribute name -> bool, int64 or uint64, finite float64, str or
nil; its bytes come from the publisher to the matchers unchanged.
"""

from __future__ import annotations

from typing import Any, Literal

import msgspec

from cluster.wire.mqtt_state import DetachedPublication, ReceivedMessage, SentMessage

VERSION = 1

ACKNOWLEDGE_NONE = 0
ACKNOWLEDGE_MATCHED = 1
ACKNOWLEDGE_STORED = 2

OVERLOADED = "overloaded: "
"""The reason in `Acknowledged.rejected` begins with this if a publication was delivered, and could not be stored."""

UNTIL_UNPUBLISHED = (1 << 63) - 1
"""The `valid_for_ms` of a publication that stays valid until it is unpublished."""

KEY_BYTES = 1024
"""How long a replacing key may be."""

SHARED_POLICY = "shared("
"""`Subscribe.policy` of a shared subscription begins with this; the name of its group and ")" follow."""

INITIAL_NONE = "none"
INITIAL_VALID = "valid"

REDELIVERED, GIVEN = 1, 2
"""Bits of `Notify.redelivered`."""


class Frame(msgspec.Struct, frozen=True, array_like=True, tag_field="frame", gc=False):
    """The base of all frames."""


# From the client ------------------------------------------------------------------------------------------


class Hello(Frame, frozen=True, array_like=True, tag=1, gc=False):
    """The first frame, at most 4 kB.

    client_id:      1 to 128 printable bytes; the publisher's name that subscribers see. The newest connection wins.
    instance:       drawn at random by the client when it is created and kept over its reconnects, so that
                    (client_id, instance, sequence) names a publication for good and a resend is recognised.
    receive_window: notifications that the client takes beyond what it has reported as consumed; it may be
                    sent fewer.
    durable:        the session outlives the connection: its subscriptions, and the notifications that the client has
                    not settled, are on disk at one connection point, its home. Others answer Bye `redirect`.
    expires_s:      a durable session ends when it has been without a connection for so long.
    max_deliver:    a notification that was delivered so often and not acknowledged goes to the dead letters.
    expires_s and max_deliver are 0 for the values that the session has, or for the broker's own if it is new.
    session:        the number of the durable session in the last Welcome, 0 for none. If the session is another one,
                    Held frames list all its subscriptions.
    user, password: who logs in, and its secret, password or token; "" where that is not asked for, or a certificate
                    tells it. A client id that begins with "/" gets the user's name before it.
    folds:          the client understands `Notify.facts`; only then may its subscriptions have a rule behind `then`.
    durable_folds:  the same for a durable session.
    moving:         the client comes after Move, and still has its former session; see MoveOver.
    shared_rules:   the client can read the results of a shared rule (`results.py`).
    reports_handed: the client of a durable session sends `Settle.handed`, which alone counts towards max_deliver.
    """

    version: int
    client_id: str
    instance: int
    receive_window: int
    durable: bool = False
    expires_s: int = 0
    max_deliver: int = 0
    session: int = 0
    user: str = ""
    password: str = ""
    folds: bool = False
    durable_folds: bool = False
    moving: bool = False
    shared_rules: bool = False
    reports_handed: bool = False

    def __repr__(self) -> str:
        """Leave the password out, as this may stand in a log."""
        return f"Hello(client_id={self.client_id!r}, instance={self.instance}, user={self.user!r})"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """As `__repr__`, for debuggers and logs that print by the package rich."""
        return [(name, getattr(self, name)) for name in ("client_id", "instance", "user")]


class Publish(Frame, frozen=True, array_like=True, tag=2, gc=False):
    """Consecutive publications.

    first_sequence: the number of the first one; an instance numbers its publications without gaps.
    acknowledge:    what the publisher waits for: 0 nothing, 1 matched, 2 stored. All are acknowledged on the wire, as
                    the acknowledgement is also the publisher's credit; with 0 it may come up to a tick (50 ms) later
                    while there is credit left. With 2 it waits until the matching ones are in the matched output and on
                    disk; allowed only if Welcome says `stores`.
    lengths:        uint32 per publication, its bytes in `payload`.
    valid_for_ms:   for how long new subscriptions with `initial="valid"` get them as well, from their acceptance on; 0
                    for not at all, UNTIL_UNPUBLISHED without an end. If they are sent again, the time goes on at the
                    same connection point, and begins anew at another one.
    time_us:        when they were published, by the publisher's clock, microseconds since 1970; 0 if it does not say.
    keys:           of each publication, the key under which it replaces the valid one, whoever published that; "" for
                    none. Empty: none has a key. Only with valid_for_ms, and if Welcome says `replaces`.
    """

    first_sequence: int
    acknowledge: int
    lengths: bytes
    payload: bytes
    valid_for_ms: int = 0
    time_us: int = 0
    keys: list[str] = []


class Subscribe(Frame, frozen=True, array_like=True, tag=3, gc=False):
    """Open the subscription `number`, or replace its filter in one step if it is open.

    number: the client's own, 0 <= number < 2**20; kept over reconnects. A new subscription wants a number that was
            not used before: what the closed one matched may still be on its way and would be taken for the new one's.
    filter: in text form, or in JSON form if it starts with a brace. In text form `then` and a rule may follow: what
            comes is then what the rule tells (`cluster/folding/`), with `Notify.facts`.
    policy: what happens when the client does not keep up: "block", "drop_oldest", "drop_newest", "disconnect", or
            "latest_per_key(attribute)", the name in backticks if it is no identifier. A new policy holds for what is
            matched afterwards.
    initial: "valid" if a new subscription is to get the valid publications that match it first, as NotifyValid; else
             "none". For an open subscription, and in a durable session, it must be "none".
    again:   it was open, or asked for, on an earlier connection; what its rule tells begins with `restarted` then.
    """

    request: int
    number: int
    filter: str
    policy: str
    initial: str = INITIAL_NONE
    again: bool = False


class Unsubscribe(Frame, frozen=True, array_like=True, tag=4, gc=False):
    """Close the subscription `number`; after Done nothing of it arrives."""

    request: int
    number: int


class Consumed(Frame, frozen=True, array_like=True, tag=5, gc=False):
    """How many notifications the application has taken since the connection began, which gives as much new credit.

    In a durable session: the position up to which the client is done with all notifications.
    """

    count: int


class Pong(Frame, frozen=True, array_like=True, tag=6, gc=False):
    """The answer to Ping."""


class Goodbye(Frame, frozen=True, array_like=True, tag=7, gc=False):
    """The client ends the connection. Everything that it has published is still delivered.

    end_session: end the durable session as well; otherwise it is kept for the client's next connection.
    expires_s:   for how long it is kept; 0 for as long as Hello has said.
    """

    end_session: bool = False
    expires_s: int = 0


class Moved(Frame, frozen=True, array_like=True, tag=8, gc=False):
    """The client's answer to Move: it has opened every subscription of this session at another connection point.

    Notifications on their way here are still delivered; then the connection ends with Bye `moved`.

    successor: from the Welcome of the new session, which then gets the state of this one's rules.
    """

    successor: int | None = None


class MoveOver(Frame, frozen=True, array_like=True, tag=15, gc=False):
    """The former connection of a client that has moved here has ended. Only if Welcome has a `successor`.

    Until then the rules of subscriptions that it has opened `again` tell nothing here.

    is_whole: the client has read that connection up to its Bye, so these rules can go on; else they tell `restarted`.
    """

    is_whole: bool


class Settle(Frame, frozen=True, array_like=True, tag=9, gc=False):
    """Of a durable session: the application is done with single notifications, or wants them again.

    acknowledged: uint64, positions of those that it is done with, in any order.
    refused:      uint64, positions of those that are to come again, flagged as redelivered, at most `max_deliver`
                  times.
    handed:       uint64, positions of those that the application has got once more, and has not acknowledged.
    Positions that are settled already are ignored.
    """

    acknowledged: bytes
    refused: bytes
    handed: bytes = b""


class Unpublish(Frame, frozen=True, array_like=True, tag=10, gc=False):
    """End the validity of a publication of this client id: after Done no new subscription gets it.

    instance: of the publisher when it sent it, None for any.
    An unknown publication is no error. One that is sent again after this is matched as usual, and is not valid.

    key: if it is not empty, it is the publication with this key that is meant, whoever published it.
    """

    request: int
    instance: int | None
    sequence: int
    key: str = ""


class SetAside(Frame, frozen=True, array_like=True, tag=11, gc=False):
    """Of a durable session: exactly these subscriptions have no reader at present. Only if Welcome says `sets_aside`.

    Their notifications stay on disk, within the session's quota; they take no credit and delay nobody. After Done none
    of them comes until a later SetAside leaves the subscription out, or another instance of the client connects.
    While one of them still gets its valid publications, the request is refused with the code `serving`.

    numbers: uint32, of the subscriptions.
    kept:    uint64, positions of notifications for them that the application has and has not settled. All others that
             the client was sent for these subscriptions come again later, under other positions and flagged.
    """

    request: int
    numbers: bytes
    kept: bytes


class Judge(Frame, frozen=True, array_like=True, tag=12, gc=False):
    """Can the subscription `number` match anything like the recent publications? Only if Welcome says `judges`."""

    request: int
    number: int


class Define(Frame, frozen=True, array_like=True, tag=20, gc=False):
    """Define, remove or list conditions (`cluster/conditions/`). Only if Welcome says `defines`.

    action: `define` is refused if the name has a different condition; `replace` is not.
    filter: as in Subscribe, with a rule. of: the conditions whose results it takes in place of readings.
    """

    request: int
    action: Literal["define", "replace", "remove", "list"]
    name: str = ""
    filter: str = ""
    of: list[str] = []


class TellAgain(Frame, frozen=True, array_like=True, tag=13, gc=False):
    """Tell anew what the rule of the subscription `number` says at present, such as which conditions hold.

    It comes as notifications whose facts are `initial`, after or before Done.
    """

    request: int
    number: int


class SetContext(Frame, frozen=True, array_like=True, tag=14, gc=False):
    """Change the values of `$names`, in all of the client's subscriptions at once. Only if Welcome has a `context`.

    values: by name, without the dollar sign; nil removes one. whole: names that are left out are removed too.
    """

    request: int
    values: dict[str, bool | int | float | str | None]
    whole: bool = False


class RenewToken(Frame, frozen=True, array_like=True, tag=21, gc=False):
    """Extend the login by a new token of the same user, whose role applies from here on. Answered by TokenRenewed.

    Only if Welcome has `ends_in_ms`.
    """

    token: str

    def __repr__(self) -> str:
        """Leave the token out, as this may appear in a log."""
        return "RenewToken()"

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """As `__repr__`."""
        return []


# From the connection point --------------------------------------------------------------------------------


class Welcome(Frame, frozen=True, array_like=True, tag=65, gc=False):
    """The login succeeded.

    heartbeat_ms:        a Ping comes at least this often; a client that hears nothing for three of them reconnects.
    publish_window:      publications that may be unacknowledged at once; publish_window_bytes: their payload bytes.
    frame_bytes, attributes, string_bytes, subscriptions: the limits in force; beyond them a request is refused.
    session: of a durable session, the same over all its connections.
    resumed: whether the durable session was there before.
    held:    uint32, the numbers of its subscriptions.
    listed:  how many of them the Held frames describe that follow at once: none if Hello has named this session, else
             all.
    stores:  whether publications may ask for the acknowledgement `stored`.
    sets_aside, judges: whether the connection point knows SetAside, and Judge.
    flight_bytes: how many bytes of notifications may be sent that the client has not reported as consumed.
    client_id:    the client id that counts, if it is not the one in Hello; else "".
    replaces:     whether the connection point knows replacing keys.
    context:      the values that the session has; None if the connection point does not know SetContext.
    successor:    for a client that is `moving`, the name of this session in Moved.
    defines:      whether the connection point knows Define.
    ends_in_ms:   the time until the login's token expires, unless RenewToken extends it; None if it never ends.
    """

    version: int
    session: int
    heartbeat_ms: int
    publish_window: int
    publish_window_bytes: int
    frame_bytes: int
    attributes: int
    string_bytes: int
    subscriptions: int
    resumed: bool = False
    held: bytes = b""
    listed: int = 0
    stores: bool = False
    sets_aside: bool = False
    judges: bool = False
    flight_bytes: int = 1 << 20
    client_id: str = ""
    replaces: bool = False
    context: dict[str, bool | int | float | str] | None = None
    successor: int | None = None
    defines: bool = False
    ends_in_ms: int | None = None


class TokenRenewed(Frame, frozen=True, array_like=True, tag=86, gc=False):
    """The answer to RenewToken. ends_in_ms: as in Welcome. refusal: why the token was refused, or ""."""

    ends_in_ms: int | None
    refusal: str = ""


class Acknowledged(Frame, frozen=True, array_like=True, tag=66, gc=False):
    """Every publication up to `upto` is matched, and its notifications are in their subscribers' queues, or it is
    rejected.

    upto: 0 on a connection on which nothing was published yet: the frame tells of new credit alone.
    window, window_bytes: the credit from now on, as in Welcome.
    rejected: (sequence, reason) of publications that nobody receives. If the reason begins with "overloaded: ", the
              publication was delivered, and only could not be stored, as the disk was full.
    not_kept: (sequence, reason) of publications that were delivered, and could not be kept for later subscribers.
    """

    upto: int
    window: int
    window_bytes: int
    rejected: list[tuple[int, str]]
    not_kept: list[tuple[int, str]] = []


class Done(Frame, frozen=True, array_like=True, omit_defaults=True, tag=67, gc=False):
    """The request is in effect: an opened subscription matches all that is published from now on; a closed one is
    gone.

    warning: why the subscription will not get something that it asks for.
    """

    request: int
    warning: str = ""


class Refused(Frame, frozen=True, array_like=True, tag=68, gc=False):
    """The request has failed and changed nothing.

    position, limit: as in FilterError; with the code `policy` the position is one in the policy's text.
    """

    request: int
    code: str
    reason: str
    position: int | None
    limit: int | None


class Facts(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What the rule of a subscription says of a notification.

    number:  1, 2, 3 ... of this subscription, as long as its state lasts. what: entered, left, silent, back, reading,
             urgent, report, full, restarted or ended.
    key:     whom it is about, as `per` says; None where the rule has no keys.
    at_us:   when it became true, microseconds since 1970; since_us: since when what began, or has ended, was so, or 0.
    rank:    its place in a `top`, from 1, or 0. late: the reading came after its time had been dealt with.
    initial: it was so before, and is told as TellAgain has asked for it.
    """

    number: int
    what: str
    key: list[bool | int | float | str] | None
    at_us: int
    since_us: int = 0
    rank: int = 0
    late: bool = False
    initial: bool = False


class Notify(Frame, frozen=True, array_like=True, tag=69, gc=False):
    """Notifications in delivery order, one per publication, as columns.

    runs:      (publisher, instance, time_us) of consecutive publications. instance: as in the publisher's Hello.
               time_us: when a connection point accepted them, microseconds since 1970.
    run:       uint32 per notification, an index into runs.
    sequence:  uint64 per notification, the publisher's number.
    lengths:   uint32 per notification, its bytes in payload.
    matches:   uint32 per notification, how many of `numbers` are its own.
    numbers:   uint32, the client's own numbers of the subscriptions that match.
    positions:   in a durable session: uint64 per notification, its number in the session, from 1 on, which it keeps
                 when it comes again. They rise, except for those that the client has refused.
    redelivered: in a durable session: a byte per notification. Bit 0: it may have been delivered before. Bit 1: it is a
                 valid publication that the subscription gets first.
    facts:       for what a rule tells, one for each notification; then each is for one subscription. It may tell the
                 same publication again, and an older one after newer ones of its publisher. Else empty.

    A report, or silence of a key of which nothing was ever heard, is no publication: its publisher is "", its sequence
    0, and its payload what the report says. The payload of `ended` has `code`, `reason` and `limit`, as in Refused: the
    rule has reached a limit beyond which what it tells would be wrong, and tells nothing more.
    """

    runs: list[tuple[str, int, int]]
    run: bytes
    sequence: bytes
    lengths: bytes
    matches: bytes
    numbers: bytes
    payload: bytes
    positions: bytes = b""
    redelivered: bytes = b""
    facts: list[Facts] = []


class Dropped(Frame, frozen=True, array_like=True, tag=70, gc=False):
    """Notifications that were dropped since the last such frame, as the client did not keep up.

    It comes at most ten times a second, and besides before a Notify, a Done or a Bye that would otherwise overtake it.

    reason: why; there is a frame for each. "drop_oldest": the queue was full, or a subscription with latest_per_key had
            reached its limit, and the oldest were removed. "drop_newest": they came when the queue was full.
            "latest_per_key": a newer one with the same value waits. In a durable session also "quota": its quota on
            disk was full. "max_deliver": delivered as often as allowed, never acknowledged, and now in the dead-letter
            file. "closed": the subscription is closed, which is no loss.
    notifications: how many.
    counts:    (number of the subscription, how many of its notifications). Their sum may be higher than
               `notifications`, as one may match several subscriptions.
    positions: uint64, those of them that the client was sent and has not settled: they do not come again.
    """

    reason: str
    notifications: int
    counts: list[tuple[int, int]]
    positions: bytes = b""


class Ping(Frame, frozen=True, array_like=True, tag=71, gc=False):
    """The client must answer with Pong."""


class Bye(Frame, frozen=True, array_like=True, tag=72, gc=False):
    """The connection closes after this frame.

    code: malformed, version, login, expired, client_id, timeout, too_large, too_many, over_credit, taken_over, moved,
          slow, shutdown, redirect, unavailable, durable. `login`: the user may not log in. `expired`: the time of its
          token is over. `moved`: another connection of the same instance has taken over. `redirect`:
          the durable session is kept by the connection point at `address` (host:port). `unavailable`: that one is not
          running, or not known yet. `durable`: the session cannot be durable as Hello asks for it.
    A client reconnects after shutdown, timeout, slow, moved, too_many, redirect and unavailable only; after expired if
    it has another token; and for a while after `login` in answer to Hello, if it has been logged in before.
    """

    code: str
    reason: str
    address: str = ""


class Move(Frame, frozen=True, array_like=True, tag=73, gc=False):
    """This connection point is about to leave: open a session at one of these addresses, then send Moved here.

    addresses: `host:port` of each. Until then everything here goes on as before. A client that stays gets Bye
               `shutdown`.
    """

    addresses: list[str]


class Held(Frame, frozen=True, array_like=True, tag=74, gc=False):
    """Some subscriptions that a resumed session holds: (number, filter as it was asked for, policy)."""

    subscriptions: list[tuple[int, str, str]]


class NotifyValid(Frame, frozen=True, array_like=True, tag=75, gc=False):
    """Publications that were valid when the subscription `number` was opened and that match it, as columns.

    They come after its Done and before any Notify, those of a publisher's instance in their order. Those of several
    subscriptions may alternate. Each counts as a notification for Consumed.
    After a SetContext more may come: those that the subscription matches with the new values.

    last: whether these are the last ones; such a frame may be empty.
    runs, run, sequence, lengths, payload: as in Notify.
    """

    number: int
    last: bool
    runs: list[tuple[str, int, int]]
    run: bytes
    sequence: bytes
    lengths: bytes
    payload: bytes


class DefinedCondition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A rule that the cluster runs, and whose results it publishes.

    text:  its filter and rule. of: the conditions whose results it takes.
    kind:  "defined", "configured", or "shared" for the rule of subscriptions. user: who defined it, or "".
    state: "starting", "running", "paused" or "failed"; reason: why it is paused or has failed.
    """

    name: str
    text: str
    of: tuple[str, ...]
    kind: str
    user: str
    state: str
    reason: str


class Defined(Frame, frozen=True, array_like=True, tag=85, gc=False):
    """The answer to Define: what was defined, removed or listed."""

    request: int
    conditions: list[DefinedCondition]


class Judged(Frame, frozen=True, array_like=True, tag=76, gc=False):
    """The answer to Judge.

    possible:     whether a publication with such attributes can match.
    publications: how many recent ones were looked at.
    misfits:      the conditions that cannot hold, as `cluster.language.Misfit`: attribute, publications, how many of
                  them had it, the types that it had, the types that the filter asks for, and a similar name, or "".
    """

    request: int
    possible: bool
    publications: int
    misfits: list[tuple[str, int, int, list[str], list[str], str]]


# Frames for MQTT connections only; SDK clients may not send them ------------------------------------------


class KeepIdentifiers(Frame, frozen=True, array_like=True, tag=30, gc=False):
    """Store these packet identifiers; None frees one. Done comes when that is on disk, unless `request` is 0."""

    request: int
    sent: dict[int, SentMessage | None] = {}
    received: dict[int, ReceivedMessage | None] = {}


class SetWill(Frame, frozen=True, array_like=True, tag=31, gc=False):
    """Replace the session's will. begins_anew: first publish the former one, and free all packet identifiers."""

    will: DetachedPublication | None
    delay_s: int = 0
    begins_anew: bool = False


class PublishAgain(Frame, frozen=True, array_like=True, tag=32, gc=False):
    """Repeat a publication of an earlier connection. Done comes when it is acknowledged, or Refused.

    request: 0 for the will of a clean session, which gets no answer.
    """

    request: int
    publication: DetachedPublication


class EndTurn(Frame, frozen=True, array_like=True, tag=33, gc=False):
    """End the turn of an MQTT client whose connection has parsed many topic filters. Answered by Done.

    cost_us: what is taken off the budget for filters; unless it is 0, Done waits for that budget too.
    """

    request: int
    cost_us: int


class KeptIdentifiers(Frame, frozen=True, array_like=True, tag=95, gc=False):
    """Before Welcome: the packet identifiers in use. gone: positions in `sent` that the session has no more."""

    sent: dict[int, SentMessage]
    received: dict[int, ReceivedMessage]
    gone: list[int]


ClientFrame = (
    Hello
    | Publish
    | Subscribe
    | Unsubscribe
    | Consumed
    | Pong
    | Goodbye
    | Moved
    | MoveOver
    | Settle
    | Unpublish
    | SetAside
    | KeepIdentifiers
    | SetWill
    | PublishAgain
    | EndTurn
    | Judge
    | Define
    | TellAgain
    | SetContext
    | RenewToken
)
ServerFrame = (
    Welcome
    | Acknowledged
    | Done
    | Refused
    | Notify
    | NotifyValid
    | Dropped
    | Ping
    | Bye
    | Move
    | Held
    | KeptIdentifiers
    | Judged
    | Defined
    | TokenRenewed
)

RECONNECT_CODES = frozenset({"shutdown", "timeout", "slow", "moved", "too_many", "redirect", "unavailable"})
"""After these codes of Bye a client connects again.

`moved`: when a client changes its connection point, the coordinator may hear of the older session last and end the
newer one. `too_many`: very many clients came at once, and there is room again in a moment.
"""
