"""Reads the keys of a configuration file that belong to its uplink. `privacy_file.py` reads the key `privacy`."""

from pathlib import Path
from typing import Any

from cluster.config import EDGE_KEYS, Settings, read_lines, settings_from
from cluster.config.documents import problem_at
from cluster.config.paths import with_resolved_files
from cluster.errors import ConfigError, FilterError
from cluster.language import parse
from cluster.uplink.settings import BrokerSettings, DownSettings, OutboxSettings


class EdgeSettings(Settings, frozen=True):
    """The keys that an edge's file has in addition to `privacy` and those of a cluster.

    upstream: The cluster to which the edge forwards readings. A URL alone is short for `{url: URL}`. With null, nothing
    leaves the site.
    prefix: Text that is put before each topic and key that leaves, such as `house-7/`, and removed from those that
    come down.
    outbox: The limits and the order of the readings that wait to be sent.
    down: The publications that come from upstream. A list alone is short for `{filters: LIST}`.
    """

    upstream: BrokerSettings | None = None
    prefix: str = ""
    outbox: OutboxSettings = OutboxSettings()
    down: DownSettings = DownSettings()


def load_edge_settings(path: str | None) -> EdgeSettings:
    """Load and validate the uplink's settings, and resolve their relative paths. Raises ConfigError."""
    if path is None:
        return EdgeSettings()
    lines = read_lines(path)
    whole = settings_from(lines.value or {}, dict[str, Any], path, lines)
    document = {key: value for key, value in whole.items() if key in EDGE_KEYS and key != "privacy"}
    if isinstance(document.get("upstream"), str):
        document["upstream"] = {"url": document["upstream"]}
    if isinstance(down := document.get("down"), str | list):
        document["down"] = {"filters": [down] if isinstance(down, str) else down}
    settings = settings_from(document, EdgeSettings, path, lines)
    for text in settings.down.filters:
        try:
            parse(text)
        except FilterError as error:
            raise ConfigError(problem_at(path, lines, ("down",), str(error))) from None
    folder = Path(path).absolute().parent
    return with_resolved_files(settings, lambda file: str(folder / Path(file).expanduser()))
