"""The routes that publish: JSON readings, messages on a topic, and the uplinks of LoRaWAN network servers.

A route responds after the cluster's acknowledgement. A repeated request publishes its readings again.
"""

import asyncio
import codecs
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cache
from itertools import islice
from typing import Any, Final

import msgspec
from aiohttp import web

from actors.services.web.api.clients import SharedClients
from actors.services.web.api.forms import (
    READINGS_MAX,
    AckParameters,
    ChirpStackParameters,
    HttpError,
    Published,
    PublishParameters,
    Refusal,
    TopicParameters,
)
from actors.services.web.api.logins import Caller
from actors.services.web.bodies import check_containers
from cluster.client import Client
from cluster.client.core.attributes import AttributePacker, Limits
from cluster.config import Config, MqttPayload
from cluster.connection_point.mqtt.payload_rules import payload_reader
from cluster.errors import NotPermittedError, RejectedError
from cluster.helpers.duration import seconds_of
from cluster.helpers.turns import in_turns
from cluster.mqtt.publishing import retained_key
from cluster.mqtt.topics import is_reserved, is_topic
from cluster.payloads.flattening import flattened
from cluster.payloads.paths import child
from cluster.readings.key_template import key_of
from cluster.wire.content import Content, content_attributes
from cluster.wire.frames import OVERLOADED
from cluster.wire.split import reading_content, reading_payload

ACKNOWLEDGE_S = 30.0
_UNTYPED: Final = ("application/octet-stream", "application/x-www-form-urlencoded")
"""The media types that HTTP clients send when the user has chosen none."""

log = logging.getLogger("kittiwake")


class Publishing:
    """The handlers of the publishing routes. Each takes the request, its caller, its parameters and its body."""

    def __init__(self, config: Config, clients: SharedClients) -> None:
        self._clients = clients
        self._reader = cache(
            lambda preset: payload_reader(_with_preset(config, preset) if preset else config, time.time)
        )
        self._packer = AttributePacker()

    async def readings(self, _: web.Request, caller: Caller, query: PublishParameters, body: bytes) -> Published:
        valid_for = _validity(query)
        readings, warning = _readings_in(body), ""

        async def publish(client: Client) -> dict[int, str]:
            nonlocal warning
            if body.find(b"[", 1) > 0:  # otherwise no reading can have a list
                warning = await _flatten_lists(readings, client.limits)
            keys = [self._key(query.key, one) async for one in in_turns(readings)] if query.key else []
            return await client._publish_each(readings, query.ack, valid_for, keys)

        await self._acknowledged(caller, publish, readings)
        return Published(len(readings), warning)

    async def message(self, request: web.Request, caller: Caller, query: TopicParameters, body: bytes) -> Published:
        declared = None if request.content_type in _UNTYPED else request.content_type
        if declared is not None and not (declared.isascii() and declared.isprintable()):
            raise HttpError(400, "malformed", "the header Content-Type is not a media type")
        content = Content(payload=body, qos=1, retain=query.retain, content_type=declared)
        return await self._message(caller, "", request.match_info["topic"], content, query)

    async def things_stack(self, _: web.Request, caller: Caller, query: AckParameters, body: bytes) -> Published | None:
        event = await _event_in(body, "The Things Stack")
        application = _level(event, "end_device_ids.application_ids.application_id")
        topic = f"v3/{application}/devices/{_level(event, 'end_device_ids.device_id')}/up"
        if "uplink_message" not in event:
            return None
        return await self._message(caller, "the-things-stack", topic, Content(payload=body), query)

    async def chirpstack(
        self, _: web.Request, caller: Caller, query: ChirpStackParameters, body: bytes
    ) -> Published | None:
        event = await _event_in(body, "ChirpStack")
        if query.event != "up":
            return None
        application, device = _level(event, "deviceInfo.applicationId"), _level(event, "deviceInfo.devEui")
        topic = f"application/{application}/device/{device}/event/up"
        return await self._message(caller, "chirpstack", topic, Content(payload=body), query)

    def _key(self, template: str, reading: Any) -> str | RejectedError:
        try:
            return key_of(template, msgspec.msgpack.decode(self._packer.pack(reading)), "key")
        except RejectedError as error:
            return error

    async def _message(
        self, caller: Caller, preset: str, topic: str, content: Content, query: AckParameters
    ) -> Published:
        """Publish the attributes of a message's payload. Without a `preset`, the payload travels too, as in MQTT."""
        if not is_topic(topic) or is_reserved(topic):
            raise HttpError(400, "topic", f"{topic[:100]!r} is reserved, or has a wildcard or a control character")
        reader, warning = self._reader(preset), ""
        content = msgspec.structs.replace(content, about=reader.meaning(topic).about(content.payload))
        readings: list[dict[str, Any]] = []

        async def publish(client: Client) -> dict[int, str]:
            nonlocal warning
            keys = [retained_key(topic)] if content.retain else []
            if keys and not content.payload:  # as in MQTT, an empty payload deletes the retained message
                await client.unpublish(key=keys.pop())
            string_bytes, losses = client.limits.string_bytes, reader.losses
            carried = {} if preset else content_attributes(content, string_bytes)  # the attributes with the raw payload
            reader.user, reader.client_id = caller.permission.user, client.client_id
            unread, losses.latest = losses.unread, ""
            # Also without a payload to carry, so that a list is cut where it would be over MQTT.
            readings.extend(reader.readings(topic, content.payload, len(carried) or 1, content.content_type))
            for notice in losses.take_notices():
                log.warning("HTTP: %s", notice)
            if losses.unread > unread:
                warning = "the payload has no values that filters can test; check its format or its decoder"
            elif losses.latest:
                warning = f"the payload {losses.latest}"
            publications = []
            original = msgspec.msgpack.encode({**carried, "topic": topic}) if carried and len(readings) > 1 else b""
            async for one in in_turns(readings):
                if original:  # the whole body would reveal the other readings
                    carried = content_attributes(reading_content(content, reading_payload(one)), string_bytes)
                publications.append(carried | one)
            valid_for = math.inf if keys else 0
            return await client._publish_each(publications, query.ack, valid_for, keys * len(readings), original)

        await self._acknowledged(caller, publish, readings)
        return Published(len(readings), warning)

    async def _acknowledged(
        self, caller: Caller, publish: Callable[[Client], Awaitable[dict[int, str]]], readings: Sequence[Any]
    ) -> None:
        """Run `publish`, which returns the reasons for refused readings by index. Raise HttpError if there is one."""
        try:
            async with self._clients.client_of(caller) as client, asyncio.timeout(ACKNOWLEDGE_S):
                refused = await publish(client)
        except TimeoutError:
            reason = f"the cluster did not acknowledge within {ACKNOWLEDGE_S:g} s; the readings may still be delivered"
            raise HttpError(504, "timeout", reason) from None
        if not refused:
            return
        count = len(readings)
        refusals = [Refusal(*one) for one in sorted(refused.items())]
        status, code = _status_of([one.reason for one in refusals])
        reason = refusals[0].reason
        if count > 1:
            reason = f"{len(refusals):,} of {count:,} readings were refused, the first because: {reason}"
        raise HttpError(status, code, reason, count - len(refusals), *refusals)


def _status_of(reasons: Sequence[str]) -> tuple[int, str]:
    if all(reason.startswith(NotPermittedError.code) for reason in reasons):
        return 403, NotPermittedError.code
    return (507, "overloaded") if all(reason.startswith(OVERLOADED) for reason in reasons) else (422, "rejected")


def _with_preset(config: Config, preset: str) -> Config:
    """Return a configuration whose payload rules are the configured ones for this preset, then the preset itself."""
    rules = [rule for rule in config.mqtt.payloads if rule.preset == preset]
    rules.append(msgspec.convert({"preset": preset}, MqttPayload))
    return msgspec.structs.replace(config, mqtt=msgspec.structs.replace(config.mqtt, payloads=rules))


def _validity(query: PublishParameters) -> float:
    try:
        seconds = math.inf if query.valid_for == "forever" else seconds_of(query.valid_for, "valid_for")
    except ValueError as error:
        raise HttpError(400, "parameter", str(error)) from None
    if not (0 <= seconds < 1 << 40 or seconds == math.inf):
        raise HttpError(400, "parameter", "valid_for is out of range; `forever` retains a reading without an end")
    if query.key and not seconds:
        raise HttpError(400, "parameter", "key replaces a retained reading, so it needs valid_for")
    return seconds


def _readings_in(body: bytes) -> list[Any]:
    """Return the readings in a JSON object, a JSON array or JSON lines."""
    check_containers(body)
    body = body.removeprefix(codecs.BOM_UTF8)
    try:
        document = _json_in(body, "the body")
        readings = document if isinstance(document, list) else [document]
    except HttpError:  # try JSON lines, if the first line looks like a complete object
        lines = list(islice((one for one in enumerate(body.splitlines(), 1) if one[1].strip()), READINGS_MAX + 1))
        if len(lines) < 2 or not lines[0][1].rstrip().endswith(b"}"):
            raise
        readings = [_json_in(line, f"line {number}") for number, line in lines]
    if len(readings) > READINGS_MAX:
        raise HttpError(413, "too_large", f"a request may have {READINGS_MAX:,} readings at most")
    return readings


async def _flatten_lists(readings: list[Any], limits: Limits) -> str:
    """Replace each reading that has a list by the attributes of the same MQTT payload. Return a warning, or ""."""
    warning = ""
    async for index, reading in in_turns(enumerate(readings)):
        if type(reading) is dict and _has_list(reading):
            collector = flattened(reading, limits.attributes, limits.string_bytes)
            readings[index] = collector.found
            if collector.skips and not warning:
                warning = "reading {} has values that were skipped: {!a} is {}".format(index, *collector.skips[0])
    return warning


def _has_list(reading: dict[str, Any]) -> bool:
    pending = list(reading.values())
    for value in pending:  # the list grows as nested objects are found
        if type(value) is list:
            return True
        if type(value) is dict:
            pending.extend(value.values())
    return False


def _json_in(data: bytes, where: str) -> Any:
    try:
        return msgspec.json.decode(data)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        reason = f"{where} is not JSON: {error}" if data.strip() else "the body is empty"
        raise HttpError(400, "malformed", reason) from None
    except RecursionError:
        raise HttpError(400, "malformed", f"{where} is nested too deeply") from None


async def _event_in(body: bytes, server: str) -> dict[str, Any]:
    if not body.lstrip().startswith(b"{"):
        raise HttpError(400, "malformed", f"the body is not a JSON object; choose the format JSON in {server}")
    check_containers(body)
    event: dict[str, Any] = _json_in(body, "the body")
    await asyncio.sleep(0)  # the payload's reader decodes the body again
    return event


def _level(event: Any, path: str) -> str:
    """Return the identifier at a dotted path, for use as one level of a topic."""
    for name in path.split("."):
        event = child(event, name)
    if not is_topic(event) or "/" in event:
        raise HttpError(400, "malformed", f"{path} is missing, or is not an identifier")
    return event
