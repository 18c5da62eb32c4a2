"""Runs an edge broker with an uplink."""

from actors.broker.uplink.connection import Dialer
from actors.broker.uplink.gateway import running_gateway
from cluster.uplink.reading import NoPrivacyRules
from cluster.uplink.settings import BrokerSettings, DownSettings, OutboxSettings


def gateway(directory, home, url, *, down=(), outbox=None, **login):
    return running_gateway(
        name="house-7",
        directory=directory,
        upstream=BrokerSettings(url, **login),
        outbox=OutboxSettings(**outbox or {}),
        down=DownSettings(tuple(down)),
        prefix="house-7",
        home=Dialer.to(BrokerSettings(home.url)),
        privacy=NoPrivacyRules(),
    )
