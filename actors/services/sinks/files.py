"""Reads the files in which sinks keep their secrets."""

from actors.broker.storage.secret_files import read_setting
from cluster.config.paths import with_resolved_files
from cluster.config.pipeline import PipelinePostgres
from cluster.config.sinks import AppriseSink, PostgresSink, Sink, WebhookSink
from cluster.errors import ConfigError


def url_of(settings: WebhookSink | AppriseSink | PostgresSink | PipelinePostgres) -> str:
    return settings.url or "" if settings.url_file is None else read_setting(settings.url_file)


def files_of(sink: Sink) -> list[str]:
    """Return the files that a sink reads at its start."""
    paths: list[str] = []
    with_resolved_files(sink, lambda path: paths.append(path) or path)  # type: ignore[func-returns-value]
    return paths if sink.enabled else []


def check_secrets(name: str, sink: Sink) -> None:
    """Raise ConfigError if a file that an enabled sink names is unreadable or empty."""
    try:
        for path in files_of(sink):
            read_setting(path)
    except ConfigError as error:
        raise ConfigError(f"sinks.{name}: {error}") from error
