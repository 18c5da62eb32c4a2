"""Reads the files in which sinks keep their secrets."""

from __future__ import annotations

from actors.storage.secret_files import read_secret_file
from cluster.config.paths import with_resolved_files
from cluster.config.pipeline import PipelinePostgres
from cluster.config.sinks import AppriseSink, PostgresSink, Sink, WebhookSink
from cluster.errors import ConfigError


def read_setting(path: str) -> str:
    """Return a file's text without surrounding white space. Raises ConfigError if it is unreadable or empty."""
    text = read_secret_file(path).strip()
    if not text:
        raise ConfigError(f"{path} is empty")
    return text


def url_of(settings: WebhookSink | AppriseSink | PostgresSink | PipelinePostgres) -> str:
    return settings.url or "" if settings.url_file is None else read_setting(settings.url_file)


def check_secrets(name: str, sink: Sink) -> None:
    """Raise ConfigError if a file that an enabled sink names is unreadable or empty."""

    def check(path: str | None) -> str | None:
        if path is not None:
            read_setting(path)
        return path

    try:
        if sink.enabled:
            with_resolved_files(sink, check)
    except ConfigError as error:
        raise ConfigError(f"sinks.{name}: {error}") from error
