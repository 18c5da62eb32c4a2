"""`kittiwake store`: moves a data directory to PostgreSQL, undoes an upgrade, and prints dead letters."""

import asyncio
from pathlib import Path

import click
from msgspec.structs import replace

from actors.broker.storage.owner_records import recorded_owner
from actors.tools.commands.choosing import file_config, given_config, named
from actors.tools.commands.dead_letters import print_letters
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option, config_option
from cluster.config import Config, StoreSettings


@click.group(short_help="Move data to PostgreSQL, or undo an upgrade.")
def store() -> None:
    """Work with a cluster's stored state.

    \b
    kittiwake store import --config cluster.yaml
    kittiwake store rollback --config cluster.yaml
    kittiwake store dead-letters
    """


def _config(config_path: str | None, directory: Path | None) -> Config:
    """Return the configuration, and name the cluster that the command changes, which --directory may select."""
    config = file_config(given_config(config_path), directory)
    if directory is None:
        named(config)
    elif (owner := recorded_owner(directory)) is not None:  # a link's directory has none
        named(replace(config, name=owner.name, data_directory=str(directory), store=StoreSettings()))
    return config


@store.command("import", short_help="Copy a stopped cluster's data directory to PostgreSQL.")
@config_option
@click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="The data directory to import. Default: data_directory of the configuration.",
)
@click.option(
    "--output",
    "output_folder",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="FOLDER",
    help="The matched output to copy to output.path. Default: the one in the data directory.",
)
def import_(config_path: str | None, directory: Path | None, output_folder: Path | None) -> None:
    """Copy a stopped cluster's data directory to the empty database that store.url names.

    Everything that is copied is read back and compared. No existing file in the data directory is changed. If the
    import is interrupted, run it again.

    \b
    kittiwake store import --config cluster.yaml
    kittiwake store import --config cluster.yaml --directory /backup/city
    """
    config = _config(config_path, directory)
    if config.store.url is None:
        raise CommandFailure("store.url is not set; add it to the configuration file, and name that file with --config")
    if directory is not None:
        config = replace(config, data_directory=str(directory.absolute()))
    from actors.broker.startup.owners import import_owner
    from actors.broker.storage.ngsi_key import import_ngsi_key
    from actors.broker.storage.pending_erasures import import_pending_erasures
    from actors.broker.storage.postgres_coordinator import import_coordinator
    from actors.broker.storage.session_import import import_sessions
    from actors.broker.storage.store_import import Part, import_directory
    from actors.broker.storage.stored_users import import_users

    parts: list[Part] = [
        import_sessions,
        import_coordinator,
        import_users,
        import_ngsi_key,
        import_pending_erasures,
        import_owner,
    ]
    if config.output.path is not None or output_folder is not None:
        from actors.broker.storage.output_import import import_output  # needs pyarrow

        parts.append(lambda _, config: import_output(config, output_folder))
    if import_directory(config, parts, click.echo):
        click.echo(f"imported and verified {config.directory}; `kittiwake up` now resumes from the store")
    else:
        click.echo(f"{config.directory} was imported before; nothing has changed")


_directory_option = click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIRECTORY",
    help="The data directory of a broker or a link. Default: the store or data_directory of the configuration.",
)


@store.command(short_help="Return to the state from before the last upgrade.")
@config_option
@_directory_option
@click.option("--discard", is_flag=True, help="Delete the copy instead of returning to it. The cluster may be running.")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
def rollback(config_path: str | None, directory: Path | None, discard: bool, yes: bool) -> None:
    """Put back the copy that the broker kept when it raised the format of its data. Stop the cluster first.

    The previous release can then start again. Sessions, their queues, retained messages, conditions and outboxes lose
    all changes since the upgrade. Users, dead letters and the matched output stay as they are.

    \b
    kittiwake store rollback --config cluster.yaml
    kittiwake store rollback --config cluster.yaml --discard
    """
    from actors.broker.storage.shared_store import open_store
    from actors.broker.storage.upgrade import COPY, CopyRecord, delete_copy
    from actors.tools.backup.rollback import roll_back_directory, roll_back_store

    def confirm(record: CopyRecord) -> None:
        lost = "sessions, queues, retained messages, conditions and outboxes"
        if not yes:
            click.confirm(f"Discard all changes to {lost} since {record.time}?", abort=True, err=True)

    config, record = _config(config_path, directory), None
    if directory is not None or config.store.url is None:
        place = str(directory := directory or config.directory)
        if discard:
            delete_copy(directory / COPY)
        else:
            record = roll_back_directory(directory, confirm)
    else:
        with open_store(config) as shared:
            from actors.broker.storage.postgres_upgrade import DELETE_COPY

            place = shared.postgres.name
            if discard:
                shared.postgres.run(*DELETE_COPY)
            else:
                record = asyncio.run(roll_back_store(shared, confirm))
    if record is None:
        click.echo(f"{place} now has no copy from before an upgrade")
    else:
        click.echo(f"{place} has the state of {record.time} again; start it with {record.release}")


@store.command("dead-letters", short_help="Print the dead letters as JSON lines.")
@cluster_option
@click.option("--slot", type=click.IntRange(0, 2046), metavar="SLOT", help="Only those of this connection point.")
def dead_letters(config_path: str | None, slot: int | None) -> None:
    """Print the dead letters as JSON lines, like `kittiwake dead-letters list`.

    The lines are ordered by connection point, and then from oldest to newest. The cluster need not be running.

    \b
    kittiwake store dead-letters --config cluster.yaml
    """
    print_letters(config_path, slot)
