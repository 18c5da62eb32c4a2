"""From a cluster's configuration file to a checked Config, with its paths resolved."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from cluster.config.checks import contradictions, wrong_conditions
from cluster.config.documents import path_of, place_of, read_lines, read_yaml, settings_from
from cluster.config.sections import (
    DATA_FILE,
    LOCAL_OUTPUT,
    SHIPPED_OUTLINES,
    ChainedCondition,
    Config,
    TlsFiles,
)
from cluster.errors import ConfigError

if TYPE_CHECKING:
    from cluster.yaml_lines import Lines

OTHER_KINDS = {
    "kind": "a scaling policy, which a configuration names as `autoscaler: FILE`",
    "limits": "a list of limit values, for `kittiwake analyse --limits`",
    "roles": "a file with users, which a configuration names as `users: FILE`",
    "scrape_configs": "a configuration of Prometheus",
}
"""Keys at the top of other YAML files, which people may name by mistake, and what such a file is."""


def config_from(
    document: Any, source: str = "the configuration", lines: Lines | None = None, *, guarded: bool = True
) -> Config:
    """Return the settings that a parsed document holds. Raises ConfigError, which names the key and the source.

    lines:   of the document, for the line of what is wrong.
    guarded: as for `load_config`.
    """
    other = _other_kind(document)
    if other is not None:
        key, text = other
        raise ConfigError(f"{place_of(source, lines, (key,))}{key}: {text}")
    conditions = document.get("conditions") if isinstance(document, dict) else None
    for name, given in conditions.items() if isinstance(conditions, dict) else ():
        if not isinstance(given, str):  # one by one, as msgspec does not say under which key of a dict a mistake is
            settings_from(given, ChainedCondition, source, lines, ("conditions", name))
    config = settings_from({} if document is None else document, Config, source, lines)
    found = [
        f"{place_of(source, lines, path_of(name))}{name}: {text}" for name, text in contradictions(config, guarded)
    ]
    found += [
        f"{place_of(source, lines, ('conditions', name))}conditions.{name}: {text}"
        for name, text in (wrong_conditions(config) if config.conditions else ())
    ]
    if found:
        raise ConfigError("\n".join(found))
    return config


def load_config(path: str | Path | None, *, guarded: bool = True) -> Config:
    """Read a YAML file; None gives configs/local.yaml: one slice a layer on this machine. Raises ConfigError.

    A relative path in it counts from the file's folder, except `output.path`, which counts from the data directory. A
    data directory or token file that exists only below the working directory is used from there.

    guarded: False reads as well what must not start yet, as others could connect without TLS.
    """
    if path is None:
        return Config(output=LOCAL_OUTPUT)
    lines = read_lines(path)
    config = config_from(lines.value, str(path), lines, guarded=guarded)
    folder = Path(path).absolute().parent.resolve()

    def from_folder(file: str | None) -> str | None:
        return None if file is None else str(folder / Path(file).expanduser())

    def tls_from_folder(tls: TlsFiles | None) -> TlsFiles | None:
        if tls is None:
            return None
        files = {key: from_folder(file) for key, file in msgspec.structs.asdict(tls).items()}
        return msgspec.structs.replace(tls, **files)

    web = msgspec.structs.replace(
        config.web,
        tls=tls_from_folder(config.web.tls),
        password_file=from_folder(config.web.password_file),
        ca=from_folder(config.web.ca),
        limits=from_folder(config.web.limits),
        outline=config.web.outline if config.web.outline in SHIPPED_OUTLINES else from_folder(config.web.outline),
    )
    port = msgspec.structs.replace(config.client_port, tls=tls_from_folder(config.client_port.tls))
    config = msgspec.structs.replace(
        config, autoscaler=from_folder(config.autoscaler), users=from_folder(config.users), client_port=port, web=web
    )
    if not config.directory.is_absolute():
        directory = kept_directory(path) or folder / config.directory
        config = msgspec.structs.replace(config, data_directory=str(directory))
    token = config.metrics.token_file
    if token is not None and not Path(token).expanduser().is_absolute():
        beside = folder / token
        there = Path(token).absolute() if Path(token).exists() and not beside.exists() else beside
        config = msgspec.structs.replace(config, metrics=msgspec.structs.replace(config.metrics, token_file=str(there)))
    return config


def kept_directory(path: str | Path) -> Path | None:
    """Return a cluster's data directory that lies below the working directory; None if there is none.

    Some versions counted a relative `data_directory` from the working directory. A cluster that has its data there goes
    on with them; for any other the path counts from the configuration's folder.
    """
    document = read_yaml(path)
    given = document.get("data_directory") if isinstance(document, dict) else None
    if not isinstance(given, str) or Path(given).expanduser().is_absolute():
        return None
    below = Path(given).resolve()
    beside = Path(path).absolute().parent / given
    return below if (below / DATA_FILE).exists() and below != beside.resolve() else None


def _other_kind(document: Any) -> tuple[str, str] | None:
    """Return the key that shows that a document is no cluster's configuration, and what it is; else None."""
    if isinstance(document, dict):
        for key, what in OTHER_KINDS.items():
            if key in document:
                return key, f"this is {what}, not the configuration of a cluster"
    return None
