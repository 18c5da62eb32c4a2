"""The Apprise destination: one plain-text message per notification, to any service that Apprise supports."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from apprise import Apprise, NotifyFormat

from actors.sinks.consumer import DeliveryError, Destination
from actors.sinks.files import url_of
from actors.sinks.messages import render
from cluster.client import Notification
from cluster.config.sinks import AppriseSink
from cluster.errors import ConfigError


class AppriseDestination(Destination):
    """Calls Apprise, which blocks, in a thread of its own. The constructor raises ConfigError."""

    def __init__(self, sink: str, settings: AppriseSink) -> None:
        self.give_up_s = settings.give_up_s
        self._sink = sink
        self._settings = settings
        logging.getLogger("apprise").propagate = False  # the consumer logs failures, without repeating them
        self._apprise = Apprise()
        # With several services, a retry for one would send duplicates to the others.
        if not self._apprise.add(url_of(settings)) or len(self._apprise) != 1:
            raise ConfigError("the URL must be exactly one valid Apprise URL; `apprise --details` lists their forms")
        self._thread = ThreadPoolExecutor(1, f"sink-{sink}")

    async def write(self, batch: Sequence[Notification]) -> Mapping[int, str]:
        (notification,) = batch
        title = " ".join(render(self._settings.title, self._sink, notification).split())
        text = render(self._settings.text, self._sink, notification)
        await asyncio.wrap_future(self._thread.submit(self._notify, title, text))
        return {}

    def _notify(self, title: str, text: str) -> None:
        result = self._apprise.notify(text, title, body_format=NotifyFormat.TEXT)
        if not result:
            raise DeliveryError(" ".join(entry.message for entry in result.logs()) or "Apprise could not send it")

    async def close(self) -> None:
        self._thread.shutdown(wait=False)
