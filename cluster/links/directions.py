"""Assembles the uplink for one direction of a link, and keeps readings and interest from going in circles.

**Readings.** A link adds `origin.cluster` to what it forwards, and subscribes only to readings that lack it. A reading
therefore crosses at most one link, and a full mesh delivers it once to every cluster.

**Interest.** A link announces to its destination that all its readings have `origin.cluster`. No link's subscription
can match such a reading, so it never counts as interest for another link. Otherwise the links of a ring would keep each
other subscribed after the last real subscriber has left. It does count for sensors and edges, which it wakes.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from hashlib import sha256
from itertools import product
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.errors import ConfigError, FilterError
from cluster.language import Filter, normal_matches
from cluster.language.tree import Tree, all_of, any_of, comparison, kind_test
from cluster.links.mqtt_ends import MqttDestination, MqttSource, key_by_topic
from cluster.mqtt.payloads import PayloadReader, tests_metrics
from cluster.mqtt.reasons import ViolationError
from cluster.mqtt.topics import check_topic_filter, filter_of_topics, is_topic, topic_matches, topic_of_client
from cluster.uplink.destination import PublishingDestination
from cluster.uplink.ends import RECONNECT, Destination, Source
from cluster.uplink.forms import Route
from cluster.uplink.reading import Reading
from cluster.uplink.source import SESSION_S, WANTED, SubscribingSource
from cluster.users.names import INTERNAL_USER, LINK_SOURCE_PREFIX
from cluster.users.template import form_of
from cluster.wire import frames
from cluster.wire.origin import ORIGIN_CLUSTER, Origin, link_id, write_origin
from cluster.wire.results import PUBLISHER_PREFIX
from cluster.wire.split import is_further_part

NOT_FORWARDED: Final[Tree] = kind_test(ORIGIN_CLUSTER, "missing")


class Direction(NamedTuple):
    """The parts of the uplink that forwards in one direction."""

    source: Source
    destination: Destination
    route: Route
    sends_all: bool
    """Whether everything that the source delivers is sent, and not only what is wanted."""


@dataclass(frozen=True, slots=True)
class LinkOptions:
    """What a link forwards. The help of `kittiwake link` describes the options."""

    filter: Filter | None = None
    topics: Sequence[str] = ()
    back_topics: Sequence[str] = ()
    retained: Filter | None = None
    sends_all: bool = False
    only_wanted: bool = False
    prefix: str = ""
    """Text to put before the topics, which ends with a slash, or ""."""
    removed_prefix: str = ""
    """Text to remove first from the topics that begin with it, likewise."""
    client_id: str = ""
    """The client id at an MQTT broker, or "" to derive one."""
    mqtt_version: int = 5
    """4 for MQTT 3.1.1, or 5."""
    session_s: int = SESSION_S

    def check(self, *, from_mqtt: bool, to_mqtt: bool) -> None:
        """Raise ConfigError unless the options suit these ends."""
        mistakes = {
            "one end of a link must be a Kittiwake cluster": from_mqtt and to_mqtt,
            "a link from an MQTT broker needs --topic; '#' takes every topic": from_mqtt and not self.topics,
            "an MQTT broker cannot apply --filter; use --topic, or `readings` in --rules": from_mqtt and self.filter,
            "--retained is for links between clusters; with an MQTT broker, retained messages always stay retained": (
                (from_mqtt or to_mqtt) and self.retained
            ),
            "--all and --wanted contradict each other": self.sends_all and self.only_wanted,
            "--wanted is for links between clusters; an MQTT broker does not report its subscriptions": (
                (from_mqtt or to_mqtt) and self.only_wanted
            ),
            "--back-topic is for an MQTT broker; between clusters, each one runs a link to the other": (
                self.back_topics and not (from_mqtt or to_mqtt)
            ),
            "--client-id is for an MQTT broker": self.client_id and not (from_mqtt or to_mqtt),
            f"--prefix {self.prefix!r} cannot begin a topic; it must have no wildcard, and no leading $": (
                self.prefix and (not is_topic(self.prefix) or self.prefix.startswith("$"))
            ),
            f"--remove-prefix {self.removed_prefix!r} cannot begin a topic; it must have no wildcard": (
                self.removed_prefix and not is_topic(self.removed_prefix)
            ),
        }
        if mistake := next((text for text, is_made in mistakes.items() if is_made), ""):
            raise ConfigError(mistake)
        for topic in (*self.topics, *self.back_topics):
            try:
                check_topic_filter(topic)
            except ViolationError as error:
                raise ConfigError(f"the topic filter {topic!r} is invalid: {error.text}") from error
        try:
            _text(_scope_of(self.filter, () if from_mqtt else self.topics))
        except FilterError as error:
            hint = "; a reading crosses only one link" if self.filter and ORIGIN_CLUSTER in self.filter.text else ""
            raise ConfigError(f"--filter and --topic: {error.reason}{hint}") from error
        if self.mqtt_version < 5:
            for forward, back in product(self._renamed_topics(), self.back_topics):
                if _overlap(forward.split("/"), back.split("/")):
                    raise ConfigError(
                        f"the topics {forward} and {back} overlap, and MQTT 3.1.1 cannot recognise a "
                        "message that returns; use topics that do not overlap, or MQTT 5"
                    )

    def _renamed_topics(self) -> Iterator[str]:
        """Yield topic filters that cover the forwarded topics as they are at the destination."""
        removed = self.removed_prefix.split("/")[:-1]
        for topic in self.topics or ["#"]:
            levels = topic.split("/")
            if removed and _overlap(levels, [*removed, "+", "#"]):
                yield self.prefix + ("/".join(levels[len(removed) :]) or "#")
            if not (removed and topic.startswith(self.removed_prefix)):
                yield self.prefix + topic


@dataclass(frozen=True, slots=True)
class Link:
    """Assembles the directions of one link.

    Attributes:
        cluster: The id of the link's own cluster, which is the source if both ends are clusters.
        name: Names the other end, such as `valencia.example:7400`.
    """

    cluster: str
    name: str
    options: LinkOptions

    def to_cluster(self) -> Direction:
        """Forward what another cluster stores, and what its subscribers want.

        A reading stays retained there only if it is always forwarded. Otherwise the destination would keep a stale
        value, because it misses the updates while nobody there subscribes.
        """
        options = self.options
        scope = _scope_of(options.filter, options.topics)
        retained, sends_all = options.retained, options.sends_all
        always: list[Tree] = []  # what is forwarded even if nobody wants it
        if sends_all:
            always = [scope]
        elif retained is not None:
            always = [all_of([scope, retained.tree])]
        source = self._source(scope, always)
        destination = _LinkDestination(self.cluster, counts_storage=not options.only_wanted)

        def select(reading: Reading) -> Reading | None:
            if not _may_cross(reading, options.topics, self.cluster):
                return None
            if reading.is_notice:  # it withdraws only what this link has left retained
                return reading if always else None
            is_always = sends_all or (retained is not None and normal_matches(retained.normal_form, reading.attributes))
            if not is_always and (reading.key or reading.valid_for_ms):
                reading.key, reading.valid_for_ms = "", 0
                reading.content = reading.content and replace(reading.content, retain=False)
            return reading

        return Direction(source, destination, self._route(select, self._stamp), sends_all)

    def to_mqtt(self, *, is_back: bool = False) -> Direction:
        """Forward to an MQTT broker. With `is_back`, forward `back_topics`, and undo the prefixes."""
        options = self.options
        topics = options.back_topics if is_back else options.topics
        scope = _scope_of(None if is_back else options.filter, topics)
        source = self._source(scope, [scope])
        wants_parts = not is_back and options.filter is not None and tests_metrics(options.filter.tree)

        def select(reading: Reading) -> Reading | None:
            is_wanted = wants_parts or not is_further_part(reading.attributes)  # as for any MQTT subscriber
            return reading if is_wanted and _may_cross(reading, topics, self.cluster) else None

        route = self._route(select, key_by_topic, is_back)
        client_id = self._mqtt_id("out", is_back)
        destination = MqttDestination(client_id, options.mqtt_version, self.cluster, options.session_s)
        return Direction(source, destination, route, sends_all=True)

    def from_mqtt(self, payloads: PayloadReader, epoch_us: int, *, is_back: bool = False) -> Direction:
        """Forward from an MQTT broker, except for the cluster's own readings. See `MqttSource` and `to_mqtt`."""

        def select(reading: Reading) -> Reading | None:
            return None if _has_left(reading, self.cluster) else reading

        def stamp(reading: Reading) -> None:
            cluster = _claimed_origin(reading) or f"mqtt:{self.name}"
            write_origin(reading.attributes, Origin(cluster, time=reading.time_us / 1e6))  # MQTT has no earlier time

        options = self.options
        topics = options.back_topics if is_back else options.topics
        client_id = self._mqtt_id("in", is_back)
        source = MqttSource(client_id, options.mqtt_version, topics, payloads, options.session_s, epoch_us)
        destination = PublishingDestination(f"/link/from/{self._short_name}", compress=False, asks_interest=False)
        return Direction(source, destination, self._route(select, stamp, is_back), sends_all=True)

    def _route(
        self, select: Callable[[Reading], Reading | None], stamp: Callable[[Reading], None], is_back: bool = False
    ) -> Route:
        added, removed = self.options.prefix, self.options.removed_prefix
        return Route(removed, added, select, stamp) if is_back else Route(added, removed, select, stamp)

    def _stamp(self, reading: Reading) -> None:
        origin = Origin(self.cluster, time=reading.time_us / 1e6)
        if reading.publisher:
            origin = origin._replace(publisher=reading.publisher, instance=reading.instance, sequence=reading.sequence)
        write_origin(reading.attributes, origin)

    def _source(self, scope: Tree, always: list[Tree]) -> Source:
        client_id, also = f"/{LINK_SOURCE_PREFIX}{self._short_name}", [_text(one) for one in always]
        return _LinkSource(client_id, _text(scope), keeps_all=False, also=also, expires_s=self.options.session_s)

    @property
    def _short_name(self) -> str:
        return self.name if len(self.name.encode()) <= 60 else sha256(self.name.encode()).hexdigest()[:16]

    def _mqtt_id(self, direction: str, is_back: bool) -> str:
        """Return the given client id, or one of 23 letters and digits, which every MQTT broker must accept."""
        if self.options.client_id:
            return self.options.client_id + "-back" * is_back
        return "kittiwake" + sha256(f"{self.cluster} {self.name} {direction}".encode()).hexdigest()[:14]


class _LinkSource(SubscribingSource):
    """Also holds the outbox to the user's permission, which the source reports at each login."""

    permitted = None  # the user's receive permission as a normal form; None while it is unknown

    def _handle(self, frame: frames.ServerFrame, uptime_us: int) -> None:
        super()._handle(frame, uptime_us)
        if isinstance(frame, frames.Welcome):
            self.permitted = form_of(frame.receives_exactly or frame.receives)
        elif isinstance(frame, frames.Bye) and frame.code in ("login", "expired", "permission"):
            self.permitted = None
            if frame.code == "permission":
                self.closing = RECONNECT

    def _subscribe_frame(self, request: int, number: int, text: str, *, wakes: bool) -> frames.Subscribe:
        """Ask for no retained readings when the interest changes, because they would arrive as live ones again."""
        frame = super()._subscribe_frame(request, number, text, wakes=wakes)
        return replace(frame, initial=frames.INITIAL_NONE) if number == WANTED else frame


class _LinkDestination(PublishingDestination):
    def __init__(self, origin: str, *, counts_storage: bool) -> None:
        announces = _text(comparison(ORIGIN_CLUSTER, "==", origin))
        super().__init__(link_id(origin), counts_storage=counts_storage, announces=announces)
        self._origin = origin

    def _handle(self, frame: frames.ServerFrame, uptime_us: int) -> None:
        """Refuse the link's own cluster, whose subscribers would get every reading twice."""
        if isinstance(frame, frames.Welcome) and frame.cluster == self._origin:
            self.is_open = False
            self.closing = f"the destination is the source cluster {self._origin}, or a copy of its data"
        else:
            super()._handle(frame, uptime_us)


def _scope_of(scope: Filter | None, topics: Sequence[str]) -> Tree:
    """Return the filter for the readings that a link may take from its own cluster."""
    trees = [NOT_FORWARDED, scope.tree] if scope else [NOT_FORWARDED]
    if topics:
        trees.append(any_of([filter_of_topics(topic) for topic in topics]))
    return all_of(trees)


def _text(tree: Tree) -> str:
    return Filter.from_tree(tree).text


def _may_cross(reading: Reading, topics: Sequence[str], cluster: str) -> bool:
    """Apply the tests that a subscription cannot express.

    The result of a condition stays, because its permissions refer to the users of its own cluster. So does what
    the cluster's own services publish: the state of the NGSI server, and the commands that have come down to an edge.
    A message that another broker's bridge has brought back must not leave again.
    """
    if reading.publisher.startswith((PUBLISHER_PREFIX, f"{INTERNAL_USER}/")) or _has_left(reading, cluster):
        return False
    topic = reading.attributes.get("topic")
    topic = topic if isinstance(topic, str) else topic_of_client(reading.publisher)
    return not topics or reading.is_notice or any(topic_matches(one, topic) for one in topics)


def _has_left(reading: Reading, cluster: str) -> bool:
    """Return whether an MQTT message has been forwarded from this cluster before."""
    return reading.content is not None and (ORIGIN_CLUSTER, cluster) in reading.content.user_property


def _claimed_origin(reading: Reading) -> str:
    """Return the cluster that an MQTT message names as its origin, or ""."""
    return dict(reading.content.user_property).get(ORIGIN_CLUSTER, "") if reading.content else ""


def _overlap(one: list[str], other: list[str]) -> bool:
    """Return whether a topic can match both topic filters, which are given as lists of levels."""
    for left, right in zip(one, other, strict=False):
        if "#" in (left, right):
            return True
        if left != right and "+" not in (left, right):
            return False
    return one[len(other) :] + other[len(one) :] in ([], ["#"])  # the longer one's rest; `a/#` also matches `a`
