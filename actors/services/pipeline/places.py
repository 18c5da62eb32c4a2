"""Finds the log and the tables of a cluster's pipeline, and reads the tables' status."""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import parse_qsl

from msgspec.structs import replace

from cluster.config import Config
from cluster.config.pipeline import PipelineSettings
from cluster.errors import ConfigError
from cluster.health.pipeline_status import TableStatus

if TYPE_CHECKING:
    from cluster.output.reader import Log


def settings_of(config: Config) -> PipelineSettings:
    """Return the pipeline's settings, with those of S3 as parameters of `to`. Raises ConfigError if there are none."""
    from cluster.output.s3 import with_parameters

    if (pipeline := config.pipeline) is None:
        raise ConfigError("the configuration has no pipeline; add `pipeline: {to: lake}`, or choose one with --config")
    if not pipeline.to.startswith("s3://"):
        return pipeline
    s3 = {"endpoint_override": pipeline.endpoint, "region": pipeline.region}
    return replace(pipeline, to=with_parameters(pipeline.to, s3 | {"credentials_file": pipeline.credentials_file}))


def log_of(config: Config) -> Log:
    """Open the matched output. Raises OutputError or OSError."""
    from actors.broker.storage.output_storage import output_location
    from cluster.output.reader import open_log

    return open_log(output_location(config))


def log_or_empty(config: Config) -> Log:
    """Like `log_of`, but return an empty log if the cluster has never run, so that no table has read any."""
    from actors.broker.storage.output_storage import output_location
    from cluster.output.disk import open_disk
    from cluster.output.manifest import FOLDER
    from cluster.output.reader import Log
    from cluster.spark.pipeline.delta import Table

    settings, output = settings_of(config), open_disk(output_location(config))
    tables = (Table(open_disk(settings.to), name) for name in settings.tables)
    if output.names(FOLDER) or any(one.refresh() and any(one.state.positions.values()) for one in tables):
        return log_of(config)
    return Log(output)


def s3_keys(config: Config) -> list[bytes]:
    """Return the contents of the readable credentials files of the log and the tables."""
    from actors.broker.storage.output_storage import output_location

    keys = []
    for place in (output_location(config), settings_of(config).to):
        with suppress(KeyError, OSError):
            keys.append(Path(dict(parse_qsl(place.partition("?")[2]))["credentials_file"]).read_bytes())
    return keys


def table_statuses(config: Config) -> list[TableStatus]:
    """Read the status of each table from the storage. Needs no Java, and no running cluster."""
    from cluster.spark.pipeline.status import read_status

    settings = settings_of(config)
    return read_status(log_of(config), settings, config.output.retention_age_s)
