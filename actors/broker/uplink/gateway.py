"""The uplinks of a gateway: one takes readings up, and another, in the opposite direction, brings commands down.

Each one skips what the other has published, so nothing returns to where it came from.
"""

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from actors.broker.uplink.connection import Dialer
from actors.broker.uplink.running import RunningUplink, running_uplink
from cluster.errors import ConfigError, FilterError
from cluster.uplink.destination import PublishingDestination
from cluster.uplink.forms import Route, gateway_stamp
from cluster.uplink.reading import NoPrivacyRules, PrivacyRules, Reading
from cluster.uplink.settings import INBOX_FILE, OUTBOX_FILE, BrokerSettings, DownSettings, OutboxSettings, topic_prefix
from cluster.uplink.source import SubscribingSource
from cluster.users.names import prefix_of

HOME_IDS = ("uplink", "downlink")
"""The client ids at the gateway's own broker."""
INBOX = OutboxSettings(bytes="64MB", send="all", compress=False)


class Gateway(NamedTuple):
    up: RunningUplink
    down: RunningUplink | None


def upstream_id(name: str, upstream: BrokerSettings) -> str:
    """Return a gateway's client id upstream: its name, under that of its user unless the two are equal."""
    return name if upstream.user in (None, name) else f"{prefix_of(upstream.user or '')}/{name}"


@contextlib.asynccontextmanager
async def running_gateway(
    *,
    name: str,
    directory: Path,
    upstream: BrokerSettings,
    outbox: OutboxSettings,
    down: DownSettings,
    prefix: str,
    home: Dialer,
    privacy: PrivacyRules | None,
    scope: str | None = "true",
    also: Sequence[str] = (),
    select: Callable[[Reading], Reading] = lambda reading: reading,
    home_prefix: str = "",
) -> AsyncIterator[Gateway]:
    """Connect the broker at `home` to the one upstream while the context lasts.

    Args:
        prefix: The topic levels under which the gateway's topics appear upstream, or "".
        scope: The filter for the local readings that may be forwarded, or None if none may.
        also: Filters for publications that go only to subscriptions that name them, such as the results of conditions.
        select: Converts each local reading before it is stored.
        home_prefix: Text to put before HOME_IDS.

    Raises:
        ConfigError: A setting is invalid.
        StoreError: An outbox cannot be opened.
    """
    prefix = topic_prefix(prefix)
    dialer, client_id = Dialer.to(upstream), upstream_id(name, upstream)
    sender = PublishingDestination(
        client_id,
        compress=outbox.compress,
        asks_interest=outbox.send != "all",
        counts_storage=outbox.send == "stored",
        edge=name,
    )
    receiver = PublishingDestination(home_prefix + HOME_IDS[1], compress=False, asks_interest=False, is_local=True)
    try:
        commands = SubscribingSource(f"{client_id}/down", None, also=down.filters)
    except FilterError as error:
        raise ConfigError(f"down: {error}") from error

    def from_here(reading: Reading) -> Reading | None:
        return None if reading.publisher == receiver.client_id else select(reading)

    def from_elsewhere(reading: Reading) -> Reading | None:
        return None if reading.publisher == commands.publisher.removesuffix("/down") else reading

    async with contextlib.AsyncExitStack() as stack:
        upward = running_uplink(
            directory / OUTBOX_FILE,
            outbox,
            Route(prefix, select=from_here, stamp=gateway_stamp, corrects_clock=True),
            source=SubscribingSource(home_prefix + HOME_IDS[0], scope, also=also),
            source_dialer=home,
            destination=sender,
            destination_dialer=dialer,
            privacy=privacy,
        )
        up = await stack.enter_async_context(upward)
        if not down.filters:
            yield Gateway(up, None)
            return
        downward = running_uplink(
            directory / INBOX_FILE,
            INBOX,
            Route(removed_prefix=prefix, select=from_elsewhere, expires_s=down.expires_s),
            source=commands,
            source_dialer=dialer,
            destination=receiver,
            destination_dialer=home,
            privacy=NoPrivacyRules(),
        )
        back = await stack.enter_async_context(downward)
        up.opposite, back.opposite = back, up
        yield Gateway(up, back)
