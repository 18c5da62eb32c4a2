"""`kittiwake reload`: applies a changed configuration file to the running cluster."""

import json
from pathlib import Path

import click

from actors.broker.startup.run_files import running_at
from actors.tools.commands.choosing import chosen_config, given_file, named, started_with
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.running import run
from cluster.config import Config, load_config
from cluster.errors import ConfigError


@click.command(short_help="Apply a changed configuration without a restart.")
@cluster_option
@json_option
@click.pass_context
def reload(ctx: click.Context, config_path: str | None, as_json: bool) -> None:
    """Read the cluster's configuration file again, and apply what can change while it runs. Clients stay connected.

    That is: conditions, sinks, the pipeline's tables, payload rules, the device table, most limits, certificates and
    web settings. Other changes are listed, and take effect at the next start. An invalid file changes nothing. SIGHUP
    to `kittiwake up` or `kittiwake edge` does the same.

    Exit code 1 if the file is invalid or a change is not in effect after 30 seconds. A change that needs a restart is
    not an error.

    \b
    kittiwake reload
    kittiwake reload --config cluster.yaml
    """
    from actors.tools.lifecycle.reloading import reload_file

    try:
        cluster = _cluster_of(config_path)
        path = file_of(cluster, config_path)
        if path is None:
            raise CommandFailure(f"no configuration file is known for cluster {cluster.name!r}; name it with --config")
        outcome = run(lambda _: reload_file(cluster, path))
    except ConfigError as error:
        raise CommandFailure(f"{error}\nnothing was changed") from error
    click.echo(json.dumps(outcome._asdict(), indent=2) if as_json else "\n".join(outcome.lines(path)))
    ctx.exit(1 if outcome.problems else 0)


def _cluster_of(config_path: str | None) -> Config:
    """Return the selected cluster. A file selects the cluster that was started with it, even with --directory."""
    given = given_file(config_path)
    started = None if given is None else started_with(Path(given).expanduser())
    if (
        started is None
        or load_config(Path(str(given)).expanduser(), reads_areas=False, checks_location=False).is_detached
    ):
        return chosen_config(config_path)
    return named(started.config)


def file_of(cluster: Config, config_path: str | None) -> str | None:
    """Return --config if it names a file, or else the file with which the cluster was started, if that is known."""
    if (given := given_file(config_path)) is not None:
        return str(Path(given).expanduser())
    found = running_at(cluster.directory)
    return None if found is None or found.run.file is None else found.run.file.path
