"""`kittiwake backup` and `kittiwake restore`."""

import shlex
from pathlib import Path

import click
from msgspec.structs import replace

from actors.broker.startup.run_files import running
from actors.tools.backup.archive import CONFIG_FILE, BackupContents, open_archive
from actors.tools.backup.making import make_backup
from actors.tools.backup.restoring import restore_backup
from actors.tools.commands.choosing import chosen_config, given_config, running_in
from actors.tools.commands.options import cluster_option
from actors.tools.commands.reload import file_of
from cluster.config import Config, load_config
from cluster.helpers.quantities import plural, size_text

PATH = click.Path(path_type=Path)


@click.command(short_help="Back up a cluster's data, users and configuration.")
@click.argument("file", type=PATH)
@cluster_option
@click.option("--directory", type=PATH, metavar="DIR", help="The data directory, if `kittiwake up` was given one.")
@click.option("--without-output", is_flag=True, help="Leave out the matched output, which is usually the largest part.")
@click.option("--force", is_flag=True, help="Replace this cluster's backup in FILE, once the new one is complete.")
def backup(file: Path, config_path: str | None, directory: Path | None, without_output: bool, force: bool) -> None:
    """Write a cluster's data, users, configuration and keys to FILE, a ZIP archive. The cluster may be serving.

    The backup has everything that was stored before the command began. It contains private keys and is not encrypted.

    \b
    kittiwake backup monday.zip
    kittiwake backup monday.zip --config broker.yaml      also if the cluster is stopped
    """
    config, path = _cluster(config_path, directory)
    index = make_backup(config, path, file, with_output=not without_output, replaces=force)
    _describe(f"{file} ({size_text(file.stat().st_size)}, verified) has", index)


@click.command(short_help="Verify a backup, and restore it in a new folder.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--directory", type=PATH, metavar="DIR", help="The new data directory. It must be empty, or not exist.")
@click.option("--check", is_flag=True, help="Only verify the backup.")
def restore(file: Path, directory: Path | None, check: bool) -> None:
    """Verify the backup in FILE and restore it in DIR, together with a configuration that refers only to DIR.

    Nothing is ever overwritten, and a damaged backup restores nothing.

    \b
    kittiwake restore monday.zip --directory ~/restored
    kittiwake up --config ~/restored/broker.yaml
    """
    if check == (directory is not None):
        raise click.UsageError("give either --directory DIR or --check")
    if directory is None:
        with open_archive(file) as archive:
            archive.verify()
        _describe(f"{file} is intact, and has", archive.index)
        return
    _describe(f"{directory} now has", restore_backup(file, directory.expanduser()))
    click.echo(
        f"stop the original cluster, then run: kittiwake up --config {shlex.quote(str(directory / CONFIG_FILE))}"
    )


def _cluster(config_path: str | None, directory: Path | None) -> tuple[Config, Path | None]:
    """Return the configuration to back up, and its file if it has one."""
    is_named = given_config(config_path) is not None
    config = load_config(None) if directory and not is_named else chosen_config(config_path, guarded=False)
    if directory is not None:
        config = replace(config, data_directory=str(directory.expanduser().absolute()))
    cluster = running_in(config.directory, running())
    path = file_of(config, config_path)
    if cluster is not None and not config.is_detached:
        config = cluster.config  # the file may have been edited since the start
    elif path is None and config.store.url is None:
        click.echo("warning: the backup gets the default configuration; --config FILE names another", err=True)
    return config, None if path is None else Path(path)


def _describe(subject: str, index: BackupContents) -> None:
    contents = f"{plural(len(index.files), 'file')}, {size_text(index.bytes)}"
    click.echo(f"{subject} the cluster {index.cluster!r} as of {index.time}: {contents}")
    for note in index.notes:
        click.echo(f"warning: {note}", err=True)
