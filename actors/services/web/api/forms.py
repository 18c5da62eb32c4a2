"""The query parameters and the responses of the HTTP API. The OpenAPI document is generated from these types."""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from cluster.client.core.attributes import Value

BODY_BYTES: Final = 1 << 20
READINGS_MAX: Final = 10_000
"""Maximum number of readings in one request, or in the response of `/v1/latest` unless `limit` is given."""

Filter = Annotated[str, Meta(min_length=1, description="A filter, such as `no2 > 40`.", examples=["no2 > 40"])]
Partial = Annotated[bool, Meta(description="With `since`: accept a past that is not stored completely.")]
Since = Annotated[
    str,
    Meta(min_length=1, max_length=64, description="A duration such as `24h`, or a time in ISO 8601.", examples=["1h"]),
]
Acknowledge = Annotated[
    Literal["matched", "stored"],
    Meta(description="Respond when every subscriber's queue has the readings, or when they are also on disk."),
]


class Parameters(msgspec.Struct, forbid_unknown_fields=True):
    """The query parameters of a route."""


class AckParameters(Parameters):
    ack: Acknowledge = "matched"


class PublishParameters(AckParameters):
    valid_for: Annotated[
        str,
        Meta(max_length=64, description="How long to retain the readings: `10m`, or `forever`.", examples=["10m"]),
    ] = "0"
    key: Annotated[
        str,
        Meta(description="Replace the retained reading with this key. `{NAME}` is an attribute. Needs `valid_for`."),
    ] = ""


class TopicParameters(AckParameters):
    retain: Annotated[bool, Meta(description="Retain the message, as in MQTT. An empty body deletes it.")] = False


class ChirpStackParameters(AckParameters):
    event: Annotated[str, Meta(description="ChirpStack's event type. Only `up` is published.")] = "up"


class LatestParameters(Parameters):
    filter: Filter = "true"
    since: Since | None = None
    partial: Partial = False
    per: Annotated[str, Meta(min_length=1, description="The attribute that names a device.")] | None = None
    current: Annotated[bool, Meta(description="With `per`: test only each device's newest values.")] = False
    limit: Annotated[int, Meta(ge=1, le=100_000, description="Refuse a result with more readings.")] = READINGS_MAX


class EventsParameters(Parameters):
    filter: Annotated[Filter, Meta(description="A filter, optionally followed by `then` and a rule.")] = "true"
    since: Since | None = None
    partial: Partial = False
    initial: Annotated[Literal["none", "valid"], Meta(description="`valid` begins with the retained readings.")] = (
        "none"
    )
    wakes: Annotated[bool, Meta(description="Whether the stream wakes sleeping sources.")] = True
    ticket: Annotated[str, Meta(description="A ticket from `POST /v1/tickets`, in place of a login.")] = ""


class Refusal(msgspec.Struct):
    """A reading that was not published, or not retained or stored as requested."""

    index: Annotated[int, Meta(description="The reading's position in the request, from 0.")]
    reason: str


class Problem(msgspec.Struct, omit_defaults=True):
    """Why a request failed."""

    error: Annotated[str, Meta(description="A message for people.")]
    code: Annotated[str, Meta(description="A stable identifier, such as `filter` or `permission`.")]
    published: Annotated[int, Meta(description="How many of the request's readings were accepted.")] | None = None
    refused: list[Refusal] = []


class Published(msgspec.Struct, omit_defaults=True):
    """All readings were acknowledged."""

    published: int
    warning: Annotated[str, Meta(description="Present if filters cannot test some or all of the values.")] = ""


class Ticket(msgspec.Struct):
    """A login for `/v1/events` that fits in a URL."""

    ticket: str
    expires_s: Annotated[int, Meta(description="The ticket expires this long after its last stream has ended.")]


class Reading(msgspec.Struct, omit_defaults=True):
    """A reading, or a rule's result. Times are in Unix seconds."""

    publisher: str
    sequence: int
    time: float
    attributes: dict[str, Value]
    initial: Annotated[bool, Meta(description="Whether it is retained or from the past, and not live.")] = False
    what: Annotated[str, Meta(description="The kind of a rule's result, such as `entered`.")] = "reading"
    per: Value | list[Value] = None
    at: float | None = None
    since: float | None = None
    rank: int | None = None


class Readings(msgspec.Struct):
    """Readings, oldest first."""

    readings: list[Reading]
    warning: Annotated[
        str, Meta(description="With `current`: why there was no device to test, or what may be missing.")
    ] = ""


class HttpError(Exception):
    """Ends a request with an error status."""

    def __init__(self, status: int, code: str, error: str, published: int | None = None, *refused: Refusal) -> None:
        super().__init__(error)
        self.status = status
        self.problem = Problem(error, code, published, list(refused))
