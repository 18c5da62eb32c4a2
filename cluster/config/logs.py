"""The settings of the log."""

from typing import Literal

from cluster.config.base import Settings


class LogSettings(Settings, frozen=True):
    """The log that all processes write to stderr, and the events about clients.

    format: `text`, or `json` for one JSON object per line.
    level: The least severe level that is logged: `debug`, `info`, `warning` or `error`.
    client_events: Publish each connect and disconnect, for subscriptions to `condition == "$clients"`.
    """

    format: Literal["text", "json"] = "text"
    level: Literal["debug", "info", "warning", "error"] = "info"
    client_events: bool = False
