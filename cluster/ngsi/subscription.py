"""The fields of an NGSI-v2 subscription, and their validation."""

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from cluster.ngsi.changes import Alteration
from cluster.ngsi.entity import json_object
from cluster.ngsi.errors import NgsiError, unsupported
from cluster.ngsi.query import Expression, Fields, Selector
from cluster.ngsi.syntax import check_value, converted, identifier, normal_date
from cluster.wire.mqtt_state import GuestLogin

_READ_ONLY: Final = frozenset(
    ("timesSent", "lastNotification", "lastSuccess", "lastSuccessCode", "lastFailure", "lastFailureReason")
) | {"failsCounter", "lost"}
"""Fields of `notification` that only responses have. Requests may repeat them, as clients send back what they read."""
_UNSUPPORTED: Final = ("mqtt", "mqttCustom", "kafka", "kafkaCustom")

Names = Annotated[list[str], Meta(max_length=256)]


class Http(Fields, frozen=True):
    """The endpoint of notifications. `timeout` is in milliseconds, and 0 selects the default."""

    url: str
    timeout: Annotated[int, Meta(ge=0, le=1_800_000)] | None = None


class HttpCustom(Http, frozen=True):
    """An endpoint with templates for the request. A `payload` of null sends no body."""

    method: Literal["GET", "PUT", "POST", "DELETE", "PATCH", "HEAD", "OPTIONS"] | None = None
    headers: dict[str, str] = {}
    qs: dict[str, str] = {}  # the URL's query parameters
    payload: str | UnsetType | None = UNSET
    json: dict[str, Any] | list[Any] | None = None


class Condition(Fields, frozen=True):
    attrs: Names = []
    expression: Expression | None = None
    alteration_types: list[Alteration] = []
    notify_on_metadata_change: bool = True


class Subject(Fields, frozen=True):
    entities: Annotated[list[Selector], Meta(min_length=1)]
    condition: Condition | None = None


class NotificationSettings(Fields, frozen=True):
    """A subscription's `notification` field."""

    http: Http | None = None
    http_custom: HttpCustom | None = None
    attrs: Names = []
    except_attrs: Annotated[list[str], Meta(min_length=1, max_length=256)] | None = None
    attrs_format: Literal["normalized", "simplifiedNormalized", "keyValues", "simplifiedKeyValues", "values"] = (
        "normalized"
    )
    metadata: Names = []
    only_changed_attrs: bool = False
    covered: bool = False  # whether those of `attrs` that the entity lacks are sent as null
    max_fails_limit: Annotated[int, Meta(ge=1)] | None = None

    @property
    def endpoint(self) -> Http:
        endpoint = self.http or self.http_custom
        assert endpoint is not None, "a subscription that was not validated"
        return endpoint


class Definition(Fields, frozen=True):
    """The part of a subscription that its owner writes. `throttling` is in seconds."""

    subject: Subject
    notification: NotificationSettings
    description: Annotated[str, Meta(max_length=1024)] = ""
    status: Literal["active", "inactive", "oneshot"] = "active"
    expires: str = ""  # a date as from `normal_date`, which compares as text; empty for never
    throttling: Annotated[int, Meta(ge=0, le=2**31)] | Annotated[float, Meta(ge=0, le=2**31)] = 0


class Subscription(msgspec.Struct, frozen=True):
    """A stored subscription. Its JSON encoding is the stored format."""

    id: str
    service: str
    paths: tuple[str, ...]
    owner: str
    """The user whose permission limits the notifications, or "" in a cluster without users."""
    guest: GuestLogin | None
    """The owner's role, if a token or the authentication hook granted it."""
    created_us: int
    definition: Definition
    queues: tuple[str, ...] = ()
    """The queue for new notifications, followed by earlier queues that may still hold some."""
    identity: str = ""
    """The owner's `Permission.identity`."""

    def shown(self, now: str) -> dict[str, Any]:
        """Return the subscription as `GET /v2/subscriptions` shows it at the date `now`, without statistics."""
        definition = self.definition
        notify, condition = definition.notification, definition.subject.condition or Condition()
        shown: dict[str, Any] = {"id": self.id, **msgspec.to_builtins(definition)}
        shown["status"] = "expired" if self.is_expired(now) else definition.status
        shown["subject"]["condition"] = msgspec.to_builtins(condition) | {
            "attrs": condition.attrs,
            "notifyOnMetadataChange": condition.notify_on_metadata_change,
        }
        shown["notification"] |= {
            "attrsFormat": notify.attrs_format,
            "onlyChangedAttrs": notify.only_changed_attrs,
            "covered": notify.covered,
            **({} if notify.except_attrs else {"attrs": notify.attrs}),
        }
        return shown

    def is_expired(self, now: str) -> bool:
        return "" < self.definition.expires <= now


def parse_definition(body: object, former: Definition | None = None) -> Definition:
    """Parse a new subscription, or the fields that replace those of `former`."""
    given = json_object(body, "a subscription")
    check_value(given, "the subscription", unrestricted=True)
    if not given:
        raise NgsiError("the subscription has no fields")
    fields = ({} if former is None else msgspec.to_builtins(former)) | given
    fields.pop("id", None)
    match fields:
        case {"subject": {"condition": {"jexlExpression": _}}}:
            raise unsupported("jexlExpression")
        case {"notification": {"httpCustom": {"ngsi": _}}}:
            raise unsupported("httpCustom.ngsi")
        case {"notification": dict(notification)}:
            if transport := next((name for name in _UNSUPPORTED if name in notification), None):
                raise unsupported(f"{transport} notifications; subscribe over MQTT, or declare a sink")
            fields["notification"] = {key: one for key, one in notification.items() if key not in _READ_ONLY}
    definition = converted(fields, Definition, "subscription")
    check_value(definition.description, "description")
    _check_notify(definition.notification)
    for name in (definition.subject.condition or Condition()).attrs:
        identifier(name, "a name in condition.attrs")
    expires = definition.expires and normal_date(definition.expires)
    if expires is None:
        raise NgsiError(f"expires is {definition.expires[:64]!r}; it must be an ISO 8601 date, or empty")
    return msgspec.structs.replace(definition, expires=expires)


def _check_notify(notify: NotificationSettings) -> None:
    if (notify.http is None) == (notify.http_custom is None):
        raise NgsiError("notification needs either http or httpCustom")
    if notify.attrs and notify.except_attrs:
        raise NgsiError("notification may have attrs or exceptAttrs, but not both")
    if notify.covered and not notify.attrs:
        raise NgsiError("notification.covered needs a list of attrs")
    for name in (*notify.attrs, *(notify.except_attrs or ()), *notify.metadata):
        identifier(name, "a name in notification")
