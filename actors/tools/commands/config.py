"""`kittiwake config`: checks a configuration, prints or copies the example files, and generates a systemd unit."""

import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from actors.broker.monitoring.text_table import table
from actors.broker.process.extras import require_ray
from actors.tools.commands.choosing import check_running_directory, file_config, given_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import completing
from actors.tools.commands.units import ROLES, machine_unit, unit_words
from cluster.config import load_config, read_yaml
from cluster.helpers.files import exists
from cluster.helpers.installation import CONFIGS

KINDS = (".yaml", ".yml", ".json", ".cfg", ".env", ".lua")

MADE = {
    "settings": "Every setting of a cluster, with its default and what it means.",
    "service": "A systemd unit that starts the broker at boot.",
    "edge-service": "A systemd unit that starts `kittiwake edge` at boot.",
}
"""Names and descriptions of the examples that `kittiwake config` generates rather than reads from a file."""

SERVICE = """\
# Starts Kittiwake at boot, and restarts it if it fails. To install it as a user service:
#   kittiwake config show {name} --config FILE > ~/.config/systemd/user/kittiwake.service
#   systemctl --user enable --now kittiwake
#   loginctl enable-linger            # keep it running after you log out
# As a system service: /etc/systemd/system/kittiwake.service, with After=network.target below [Unit],
# User=NAME below [Service], WantedBy=multi-user.target, and systemctl without --user.
[Unit]
Description=Kittiwake, a broker for sensor data

[Service]
# The start ends when clients can connect. The command has its own time limits, which allow for large data.
Type=notify
TimeoutStartSec=infinity
ExecStart={command}
ExecReload={reload}
Restart=on-failure
RestartSec=5
# The cluster replaces a process that the kernel has killed for lack of memory.
OOMPolicy=continue
# The command stops its own processes. Any that remain after the timeout are killed.
KillMode=mixed
TimeoutStopSec=120
SuccessExitStatus=143
LimitNOFILE=524288

[Install]
WantedBy=default.target
"""


@click.group(short_help="Check a configuration, or show examples and a systemd unit.")
def config() -> None:
    """Check a configuration file, or show and copy the examples: configurations, policies, alert rules, dashboards.

    \b
    kittiwake config check cluster.yaml
    kittiwake config list
    kittiwake config show cluster > cluster.yaml
    kittiwake config show settings
    kittiwake config show service
    """


@config.command(short_help="Check a configuration file without starting anything.")
@click.argument("file", required=False)
@click.option("--store", "reads_store", is_flag=True, help="Also read the format, users and conditions in store.url.")
def check(file: str | None, reads_store: bool) -> None:
    """Check the configuration FILE of a cluster or an edge, and the files that it names. Exit code 1 if one is invalid.

    This reads the users, certificates, scaling policy, device table, limit values and sink secrets. It writes nothing
    and opens no port or connection, so it is safe beside a running cluster. KITTIWAKE_CONFIG is the default for FILE.
    The exceptions are --store, and a pipeline with `derive`, whose expressions it checks in a Spark session.

    Settings that are valid but can never work, such as a sink for an unknown condition, get a warning on stderr.

    Notes on stderr say whether a start of this release raises the format of the stored data, and how long the users
    with chosen passwords need to log in after it.
    """
    from actors.broker.edge.settings import load_edge_settings
    from actors.broker.edge.site import LocalUplink
    from actors.broker.storage.users_file import UsersFile, users_warnings
    from actors.services.pipeline.checking import check_derived
    from actors.tools.commands.config_warnings import config_warnings
    from actors.tools.commands.restart_notes import defined_conditions, restart_notes
    from actors.tools.commands.status import closed_mqtt_line
    from actors.tools.lifecycle.reloading import check_files
    from cluster.readings.devices import describe_devices, with_devices

    path = given_config(file)
    if path is None:
        raise click.UsageError("name the configuration file to check")
    site = LocalUplink(file_config(path, reads_areas=True), load_edge_settings(path), path)
    if site.rules.error:
        raise CommandFailure(site.rules.error)
    settings = with_devices(site.config)
    warnings = config_warnings(site, defined_conditions(settings, reads_store=reads_store))
    if settings.autoscaler is not None:
        from autoscaler.policy_file import load_policy, policy_warnings

        load_policy(settings.autoscaler)
        warnings += policy_warnings(settings.autoscaler)
    check_files(settings)
    users = UsersFile(settings, click.echo).check() if settings.store.url is None else None
    warnings += check_derived(settings.pipeline)
    for warning in warnings + ([] if users is None else users_warnings(users, settings)):
        click.echo(f"warning: {warning}", err=True)
    notes = restart_notes(settings, users, reads_store=reads_store)
    for line in (*closed_mqtt_line(settings), *describe_devices(settings), *notes):
        click.echo(line, err=True)
    click.echo(f"{path} is valid" + (", but empty: it gives the default settings" if read_yaml(path) is None else ""))


@config.command("list", short_help="List the example files.")
def list_files() -> None:
    """List the example files, each with its first line."""
    rows = [(name, _first_line(path)) for name, path in _files().items()]
    click.echo(table([*rows, *MADE.items()]))


@config.command(short_help="Print an example file.")
@click.argument("name", shell_complete=completing(lambda _: (*_files(), *MADE)))
@click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, exists=True),
    metavar="FILE",
    help="With `service` or `edge-service`: the YAML file that the unit starts. Default: KITTIWAKE_CONFIG.",
)
@click.option(
    "--role",
    type=click.Choice(ROLES),
    help="With `service`: print a system unit for a cluster on several machines, which runs Ray's head, a Ray node, or "
    "`kittiwake up` on a node. Requires store.url, and the head's HOST:PORT in ray.address.",
)
def show(name: str, config_path: str | None, role: str | None) -> None:
    """Print the example file NAME. `kittiwake config list` shows the names.

    `settings` prints every configuration key with its default, and `service` and `edge-service` print a systemd unit.
    """
    if name == "service":
        require_ray("the unit `service`, unlike `edge-service`,")
    if role is not None:
        path = given_config(config_path)
        if name != "service" or path is None:
            raise click.UsageError("--role applies only to `service`, and requires --config")
        commands = _unit_command("up", path), _unit_command("reload", path)
        click.echo(machine_unit(role, Path(path).expanduser().absolute(), *commands), nl=False)
        return
    if name in ("service", "edge-service"):
        path = given_config(config_path)
        if path is not None and not Path(path).expanduser().is_file():
            # The variable may also name a running cluster, which a unit cannot start.
            click.echo(f"KITTIWAKE_CONFIG is {path}, which is not a file, so the unit uses the defaults", err=True)
            path = None
        if path is not None:  # the unit must find the cluster's data, whatever its working directory is
            file = Path(path).expanduser()
            check_running_directory(load_config(file, guarded=False, reads_areas=False), file)
        # Unlike a signal, the command lets `systemctl reload` wait for the result and report an invalid file.
        reload = "/bin/kill -HUP $MAINPID" if path is None else _unit_command("reload", path)
        start = _unit_command("up" if name == "service" else "edge", path)
        click.echo(SERVICE.format(name=name, command=start, reload=reload), nl=False)
        return
    if config_path is not None:
        raise click.UsageError("--config applies only to `service` and `edge-service`")
    if name == "settings":
        from actors.tools.commands.settings import as_yaml

        click.echo(as_yaml(), nl=False)
        return
    click.echo(_found(name).read_text(encoding="utf-8"), nl=False)


@config.command(short_help="Copy all example files into a folder.")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path))
def copy(folder: Path) -> None:
    """Copy all example files into FOLDER, in the layout that Prometheus and Grafana expect. Existing files are kept."""
    root = _root()
    kept = 0
    for path in _files().values():
        target = folder / path.relative_to(root)
        if exists(target):
            kept += 1
            continue
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, target)
    stayed = f"; {kept} existing files kept" if kept else ""
    click.echo(f"{len(_files()) - kept} files copied to {folder}{stayed}", err=True)


def _root() -> Path:
    if not CONFIGS.is_dir():
        raise CommandFailure(f"the example files are missing; they belong in {CONFIGS}")
    return CONFIGS


def _files() -> dict[str, Path]:
    """Return the example files by name. A name is the relative path without its extension, such as `rules/alerts`."""
    root = _root()
    paths = sorted(
        (path for path in root.rglob("*") if path.suffix in KINDS),
        key=lambda path: (len(path.relative_to(root).parts), path),
    )
    return {path.relative_to(root).with_suffix("").as_posix(): path for path in paths}


def _found(name: str) -> Path:
    """Find an example file. `rules/alerts`, `alerts`, `alerts.yml` and `configs/rules/alerts.yml` are equivalent."""
    files = _files()
    wanted = Path(name.removeprefix("configs/"))
    if wanted.suffix in KINDS:
        wanted = wanted.with_suffix("")
    if wanted.as_posix() in files:
        return files[wanted.as_posix()]
    matching = [path for other, path in files.items() if other.endswith(f"/{wanted.as_posix()}")]
    if len(matching) != 1:
        raise CommandFailure(f"no example file {name!r}; there are {', '.join([*files, *MADE])}")
    return matching[0]


def _first_line(path: Path) -> str:
    """Return the comment in a file's first line. A file without one is described as a dashboard."""
    with path.open(encoding="utf-8") as lines:
        first = lines.readline().strip()
    return first.partition(" ")[2] if first.startswith(("# ", "-- ")) else "A Grafana dashboard."


def _unit_command(subcommand: str, config_path: str | None) -> str:
    """Return the unit's ExecStart line, with absolute paths and with `%` and `$` escaped for systemd."""
    here = shutil.which(sys.argv[0]) or shutil.which("kittiwake")
    command: Sequence[str] = [str(Path(here).absolute())] if here else [sys.executable, "-P", "-m", "kittiwake"]
    if config_path is not None:
        config_path = str(Path(config_path).expanduser().absolute())
    return unit_words([*command, subcommand, *([] if config_path is None else ["--config", config_path])])
