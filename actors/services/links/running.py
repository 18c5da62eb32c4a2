"""Runs a link: one uplink, or two if topics also come back from an MQTT broker or go back to it."""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from actors.broker.edge.control import UplinkReport, serving_uplink
from actors.broker.edge.privacy_file import PrivacyFile, site_salt
from actors.broker.storage.upgrade import keep_copy
from actors.broker.uplink import outbox_file
from actors.broker.uplink.connection import log, uptime_us
from actors.broker.uplink.running import RunningUplink, running_uplink
from actors.services.links.brokers import LinkedBroker, broker_of, cluster_id
from actors.services.links.health import links_directory
from cluster.errors import ConfigError
from cluster.health.verdict import faults_of
from cluster.links.directions import Direction, Link, LinkOptions
from cluster.metrics.health import health_series
from cluster.metrics.series import Series
from cluster.mqtt.payloads import PayloadReader
from cluster.uplink.metrics import uplink_series
from cluster.uplink.privacy.rules import Privacy
from cluster.uplink.reading import NoPrivacyRules, PrivacyRules
from cluster.uplink.settings import INBOX_FILE, OUTBOX_FILE, BrokerSettings, OutboxSettings


@dataclass(frozen=True, slots=True)
class LinkSettings:
    """Everything that `kittiwake link` is given.

    Attributes:
        payloads: The payload rules. Without them, those of a source cluster count as unknown.
        name: Names the other end in client ids and in the default directory. "" uses its host and port.
        rules: A file with a section `privacy`, which applies from the source to the destination.
    """

    source: BrokerSettings
    destination: BrokerSettings
    options: LinkOptions = field(default_factory=LinkOptions)
    outbox: OutboxSettings = field(default_factory=OutboxSettings)
    payloads: PayloadReader | None = None
    name: str = ""
    directory: Path | None = None
    rules: Path | None = None


@dataclass(frozen=True, slots=True)
class RunningLink:
    source: LinkedBroker
    destination: LinkedBroker
    directory: Path
    rules: PrivacyFile
    forward: RunningUplink
    back: RunningUplink | None

    def status(self) -> UplinkReport:
        names = self.source.dialer.name, self.destination.dialer.name
        back = None if self.back is None else self.back.status()
        return UplinkReport(*names, self.forward.status(), back, self.rules.problems())

    def series(self) -> Iterator[Series]:
        yield from health_series(faults_of(self.status().flows("link")))
        yield from uplink_series({"up": self.forward.status()} | ({"down": self.back.status()} if self.back else {}))

    async def subscribed(self) -> None:
        """Wait until each source keeps readings for the link."""
        for uplink in filter(None, (self.forward, self.back)):
            await uplink.subscribed()


@contextlib.asynccontextmanager
async def running_link(settings: LinkSettings, report: Callable[[str], None]) -> AsyncIterator[RunningLink]:
    """Run a link while the context lasts. It starts as soon as its own cluster has been reached.

    Args:
        report: Receives messages about the file of privacy rules.

    Raises:
        ConfigError: The settings are invalid or contradict each other.
        StoreError: The outbox cannot be opened, for example because the same link is already running.
    """
    source, destination = broker_of(settings.source), broker_of(settings.destination)
    settings.options.check(from_mqtt=source.is_mqtt, to_mqtt=destination.is_mqtt)
    own_cluster, other = (destination, source) if source.is_mqtt else (source, destination)
    rules = PrivacyFile(settings.rules, needs_section=True)
    if rules.error:
        raise ConfigError(rules.error)
    link = Link(await cluster_id(own_cluster.dialer), settings.name or other.name, settings.options)
    payloads = settings.payloads or PayloadReader()
    from_mqtt = partial(link.from_mqtt, payloads, time.time_ns() // 1000 - uptime_us())  # the Unix time at uptime 0
    forward = from_mqtt() if source.is_mqtt else link.to_mqtt() if destination.is_mqtt else link.to_cluster()
    folder = f"{link.cluster}-{'from' if source.is_mqtt else 'to'}-{re.sub(r'[^A-Za-z0-9.-]+', '-', link.name)}"
    directory = settings.directory or links_directory() / folder
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    await asyncio.to_thread(keep_copy, directory, outbox_file.FORMAT)
    compile_rules = partial(
        Privacy, salt=site_salt(directory), payloads=payloads if source.is_mqtt else settings.payloads
    )
    async with contextlib.AsyncExitStack() as stack:

        async def start(
            file: str, direction: Direction, ends: tuple[LinkedBroker, LinkedBroker], privacy: PrivacyRules | None
        ) -> RunningUplink:
            uplink = running_uplink(
                directory / file,
                replace(settings.outbox, send="all") if direction.sends_all else settings.outbox,
                direction.route,
                source=direction.source,
                source_dialer=ends[0].dialer,
                destination=direction.destination,
                destination_dialer=ends[1].dialer,
                privacy=privacy,
            )
            return await stack.enter_async_context(uplink)

        up = await start(OUTBOX_FILE, forward, (source, destination), rules.compiled(compile_rules))
        back = None
        if settings.options.back_topics:
            reverse = link.to_mqtt(is_back=True) if source.is_mqtt else from_mqtt(is_back=True)
            back = await start(INBOX_FILE, reverse, (destination, source), NoPrivacyRules())
            up.opposite, back.opposite = back, up
        running = RunningLink(source, destination, directory, rules, up, back)
        await stack.enter_async_context(serving_uplink(directory, up, running.status))
        stack.callback(asyncio.create_task(rules.follow(compile_rules, up.set_privacy, report)).cancel)
        stack.callback(asyncio.create_task(_log_payload_notices(payloads)).cancel)
        yield running


async def _log_payload_notices(payloads: PayloadReader) -> None:
    while True:
        await asyncio.sleep(1)
        for notice in payloads.losses.take_notices():
            log.warning("%s", notice)
