"""The Apprise destination: one plain-text message per notification, to any service that Apprise supports."""

import asyncio
import logging
import re
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from datetime import UTC, tzinfo
from http import HTTPStatus
from typing import Any

from apprise import Apprise, NotifyFormat
from apprise.plugins import base

from actors.services.sinks.consumer import (
    DeliveryError,
    Destination,
    StalledError,
    SuspectError,
    UnclearError,
    UndeliverableError,
)
from actors.services.sinks.files import url_of
from actors.services.sinks.messages import has_fixed_text, message_id, message_text, render
from actors.services.sinks.urls import without_url
from cluster.client import Notification
from cluster.config.sinks import REFUSING_STATUSES, UNAVAILABLE_STATUSES, UNCLEAR_STATUSES, AppriseSink
from cluster.errors import ConfigError

_TRACKER: ContextVar[Any] | None = getattr(base, "_delivery_tracker", None)
"""The set in which Apprise's plugins record the recipients that they have reached, and that they then skip.

Apprise has no public way to keep this set from one call to the next.
"""
_STATUS = re.compile(r"\berror=(\d{3})\b")
"""How most plugins log an HTTP status, which the result of a call does not include."""
_VERBATIM = re.compile(r"(mailto|json|xml|form|mqtt)s?://", re.IGNORECASE)
"""The services that interpret no text, and whose receivers may need the exact values."""
_MARKDOWN = re.compile(r"(discord|guilded|fluxers?|mmosts?)://(?!.*\bformat=markdown)", re.IGNORECASE)
"""The services that render Markdown in what Apprise sends them as plain text. For the others, Apprise escapes it."""
_BROKEN_UP = {one: f"{one}\N{ZERO WIDTH SPACE}" for one in "@<]"}
"""Breaks up `@all`, `<users/all>` and `[text](url)`. Few services have an escape for a mention."""


class AppriseDestination(Destination):
    """Calls Apprise, which blocks, in a thread of its own. The constructor raises ConfigError."""

    def __init__(self, sink: str, settings: AppriseSink, zone: tzinfo = UTC) -> None:
        self._zone = zone
        self.give_up_s = settings.give_up_s
        self._sink = sink
        self._settings = settings
        for library in ("apprise", "urllib3"):  # the consumer logs failures, without repeating them and without URLs
            logging.getLogger(library).propagate = False
        url = self._url = url_of(settings)
        escapes = {} if _VERBATIM.match(url) else dict(_BROKEN_UP)
        if _MARKDOWN.match(url):
            escapes |= {one: "\\" + escapes.get(one, one) for one in "\\`*_~[]#>|"}
        self._escapes = str.maketrans(escapes)
        self._apprise = Apprise()
        # With several services, a retry for one would send duplicates to the others.
        if not self._apprise.add(url) or len(self._apprise) != 1:
            raise ConfigError("the URL must be exactly one valid Apprise URL; `apprise --details` lists their forms")
        service = self._apprise[0]
        if _TRACKER is None and len(service) > 1:
            raise ConfigError("this version of Apprise would repeat messages; use one sink for each recipient")
        service.retry = 0  # Apprise's own retries would replace the tracker
        self._current = 0, ""
        self._reached: set[object] = set()
        """The recipients that have the notification with the position and id in `_current`."""
        self._thread = ThreadPoolExecutor(1, f"sink-{sink}")

    async def write(self, batch: Sequence[Notification]) -> int:
        (notification,) = batch
        if (current := (notification.position, message_id(self._sink, notification))) != self._current:
            self._current, self._reached = current, set()
        template = "{sink}" if has_fixed_text(notification) else self._settings.title
        arguments = self._sink, notification, self._escaped, self._zone, self.time_of, self.about
        title = " ".join(render(template, *arguments).split())
        text = message_text(self._settings.text, *arguments)
        await asyncio.wrap_future(self._thread.submit(self._notify, title, text))
        return 1

    def _escaped(self, value: str) -> str:
        return value.translate(self._escapes)

    def _notify(self, title: str, text: str) -> None:
        if _TRACKER is not None:
            _TRACKER.set(self._reached)
        reached_before = len(self._reached)
        result = self._apprise.notify(text, title, body_format=NotifyFormat.TEXT)
        if result:
            return
        reason = " ".join(entry.message for entry in result.logs()) or "Apprise could not send it"
        statuses = set(map(int, _STATUS.findall(reason)))
        reason = without_url(reason, self._url.partition("://")[2])
        if statuses and statuses.issubset((*REFUSING_STATUSES, HTTPStatus.CONFLICT)):
            raise UndeliverableError(reason, has_progress=bool(self._reached))
        if self._reached:  # one bad recipient must not hold up the later messages to the others
            has_progress = len(self._reached) > reached_before
            raise SuspectError(f"only some recipients were reached: {reason}", has_progress=has_progress)
        if statuses.issubset(UNAVAILABLE_STATUSES):  # also without a status, as when a mail server rejects a text
            raise StalledError(reason)
        raise (UnclearError if statuses.issubset(UNCLEAR_STATUSES) else DeliveryError)(reason)

    async def close(self) -> None:
        self._thread.shutdown(wait=False)
