"""Connects a running broker to its upstream, with the owner's privacy rules.

`kittiwake edge` and `kittiwake up` both run it in their own process, so a site that outgrows the edge keeps its file,
its data directory and its outbox. The uplink's code is imported only if there is an upstream.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from actors.broker.clients.admin_client import admin_of
from actors.broker.clients.service_login import local_connector
from actors.broker.edge.privacy_file import PrivacyFile, site_salt
from actors.broker.edge.settings import EdgeSettings
from actors.broker.startup.run_files import read_run_file
from cluster.config import Config, MqttPayload
from cluster.coordinator.start_gate import SINKS, UPLINK
from cluster.errors import ConfigError, KittiwakeError
from cluster.helpers.files import exists
from cluster.language.printer import text_of
from cluster.language.tree import member_of
from cluster.metrics.series import Series
from cluster.readings.devices import with_devices
from cluster.uplink.privacy.settings import ALL, NONE, PrivacySettings
from cluster.uplink.settings import OUTBOX_FILE, topic_prefix
from cluster.users.names import INTERNAL_USER
from cluster.users.secrets import internal_secret
from cluster.wire.results import NAME_ATTRIBUTE

if TYPE_CHECKING:
    from actors.broker.uplink.gateway import Gateway
    from cluster.uplink.privacy.rules import Privacy

SUBSCRIBE_S = 10.0
"""How long the start waits for the uplink's local subscriptions."""
REPORT_S = 2.0
"""The interval at which the coordinator gets the uplink's part of the health verdict."""
WEBHOOK_PRESETS: Final = ("the-things-stack", "chirpstack")


class LocalUplink:
    """The uplink of a broker on this machine. Without `settings.upstream` it does nothing.

    Args:
        path: The configuration file, which has the privacy rules.

    Attributes:
        config: The configuration with which to start the broker. Conditions whose results leave skip private readings.

    Raises:
        ConfigError: The prefix or the upstream's settings are invalid, or the cluster is detached.
    """

    def __init__(self, config: Config, settings: EdgeSettings, path: str | None) -> None:
        self.settings = replace(settings, prefix=topic_prefix(settings.prefix))
        self.rules = PrivacyFile(None if path is None else Path(path).absolute())
        # Until a restart, these rules decide which readings enter the outbox.
        self._first_rules = self.rules.settings or PrivacySettings()
        self._gateway: Gateway | None = None
        self.config = config
        if settings.upstream is not None:
            from actors.broker.uplink.connection import Dialer
            from cluster.uplink.privacy.results import with_private_input_excluded

            if config.is_detached:
                raise ConfigError("upstream: a cluster with store.url and ray.address forwards with `kittiwake link`")
            Dialer.to(settings.upstream)  # only to validate the settings
            config = replace(config, valid=replace(config.valid, forwarded=True))
            self.config = with_private_input_excluded(config, self._first_rules)

    @property
    def receivers(self) -> list[str]:
        """The receivers that a launcher runs, for which the publishers of the starting broker must wait."""
        return [SINKS] if self.settings.upstream is None else [SINKS, UPLINK]

    def privacy_compiler(self, salt: bytes) -> Callable[[PrivacySettings], Privacy]:
        from cluster.connection_point.mqtt.payload_rules import payload_reader
        from cluster.uplink.privacy.results import definitions_of
        from cluster.uplink.privacy.rules import Privacy

        config = with_devices(self.config)
        # The webhooks of the web server apply their presets even if no payload rule names them.
        webhooks = [MqttPayload(preset=one) for one in WEBHOOK_PRESETS if config.web.api]
        payloads = payload_reader(
            replace(config, mqtt=replace(config.mqtt, payloads=[*config.mqtt.payloads, *webhooks]))
        )
        conditions = definitions_of(self.config)
        return partial(Privacy, salt=salt, payloads=payloads, conditions=conditions, first=self._first_rules)

    def series(self) -> Iterator[Series]:
        """Yield the metrics of the uplink, in both directions."""
        from cluster.uplink.metrics import uplink_series

        uplinks = {} if self._gateway is None else self._gateway._asdict()
        return uplink_series({direction: one.status() for direction, one in uplinks.items() if one is not None})

    @contextlib.asynccontextmanager
    async def running(self, report: Callable[[str], None]) -> AsyncIterator[None]:
        """Run the uplink of the started broker. The block is entered once the uplink receives the local readings.

        Raises:
            ConfigError: A filter of `down` is invalid.
            StoreError: The outbox cannot be opened.
        """
        config, settings, upstream = self.config, self.settings, self.settings.upstream
        if upstream is None:
            if exists(config.directory / OUTBOX_FILE):
                report(
                    f"there is no upstream: the readings in {config.directory / OUTBOX_FILE} wait until there is one"
                )
            yield
            return
        from actors.broker.edge.control import UplinkReport, serving_uplink
        from actors.broker.storage.upgrade import keep_copy
        from actors.broker.uplink import outbox_file
        from actors.broker.uplink.connection import Dialer
        from actors.broker.uplink.gateway import running_gateway
        from cluster.uplink.privacy.results import definitions_of, with_definitions

        if config.store.url is not None:  # otherwise the broker's copy includes the outboxes
            await asyncio.to_thread(keep_copy, config.directory, outbox_file.FORMAT)
        run = read_run_file(config)
        admin = admin_of(run, config=config)
        # Edges with the default name would take the connection from each other, and the drawn id is unique.
        name = (await admin.status())["id"] if config.name == Config().name else config.name
        resolve = partial(local_connector, config, user=None if config.ray.address is None else INTERNAL_USER)
        secret = internal_secret(bytes.fromhex(run.secret))
        compile_rules = self.privacy_compiler(site_salt(config.directory))
        readings = self._first_rules.readings  # a filter, ALL or NONE
        generations = {one["name"]: one["generation"] for one in await admin.conditions()}
        running = {name: replace(one, generation=generations[name]) for name, one in definitions_of(config).items()}
        gateway = running_gateway(
            name=name,
            directory=config.directory,
            upstream=upstream,
            outbox=settings.outbox,
            down=settings.down,
            prefix=settings.prefix,
            home=Dialer([resolve(None)], resolve, user=INTERNAL_USER, password=secret, name="the local broker"),
            privacy=self.rules.compiled(compile_rules),
            scope={ALL: "true", NONE: None}.get(readings, readings),
            also=[text_of(member_of(NAME_ATTRIBUTE, config.conditions))] if config.conditions else [],
            select=partial(with_definitions, running=running),
            home_prefix=f"{INTERNAL_USER}/",
        )
        async with contextlib.AsyncExitStack() as stack:
            up, down = self._gateway = await stack.enter_async_context(gateway)

            def status() -> UplinkReport:
                down_status = None if down is None else down.status()
                return UplinkReport(name, upstream.url, up.status(), down_status, self._problems())

            await stack.enter_async_context(serving_uplink(config.directory, up, status))
            stack.callback(asyncio.create_task(self.rules.follow(compile_rules, up.set_privacy, report)).cancel)
            try:
                async with asyncio.timeout(SUBSCRIBE_S):
                    await up.subscribed()
            except TimeoutError:
                raise KittiwakeError(f"the uplink cannot subscribe: {'; '.join(up.status().problems)}") from None

            async def keep_reporting() -> None:
                while True:  # the first report admits the publishers
                    with contextlib.suppress(KittiwakeError):  # the coordinator is being replaced
                        now = status()  # the coordinator finds the damaged files itself
                        await admin._receivers(replace(now, up=replace(now.up, damaged=[])).flows("uplink"))
                    await asyncio.sleep(REPORT_S)

            stack.callback(asyncio.create_task(keep_reporting()).cancel)
            for line in (f"forwarding to {upstream.url}; `kittiwake edge status` shows the uplink", *self._problems()):
                report(line)
            for one in config.folding.private:
                report(f"condition {one!r} skips what `never` withholds, also for local subscribers")
            yield

    def _problems(self) -> list[str]:
        first, present = self._first_rules.readings, self.rules.settings
        is_narrow = present is not None and first not in (ALL, present.readings) and present.readings != NONE
        narrow = f"`readings` has changed, but until a restart the outbox takes only the former readings: {first}"
        return [*self.rules.problems(), *([narrow] if is_narrow else [])]
