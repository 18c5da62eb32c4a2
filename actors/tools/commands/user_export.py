"""`kittiwake user export` and `kittiwake user apply`: edit the users in a store by hand."""

import re
from pathlib import Path

import click

from actors.broker.storage.shared_store import open_store
from actors.broker.storage.stored_users import StoredUsers, adopt_local_users
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.failures import CommandFailure
from actors.tools.commands.options import cluster_option
from actors.tools.commands.running import run
from actors.tools.commands.user_change import change_stored, or_template
from cluster.config import Config
from cluster.helpers.text_files import read_text

HEADER = "# Exported from revision {}. Cluster: {}. Keep this line, which `kittiwake user apply` checks.\n"
_HEADER = re.compile(r"# Exported from revision (\d{1,18})\.(?: Cluster: ([a-z0-9-]+)\.)?.*\n")


@click.command(short_help="Print the users file in the store.")
@cluster_option
def export(config_path: str | None) -> None:
    """Print the users file of a cluster with `store.url`, for editing. The output includes the hashes of the secrets.

    \b
    kittiwake user export > edited.yaml
    kittiwake user apply edited.yaml
    """
    config = _config_with_store(config_path)
    with open_store(config) as store:
        stored = adopt_local_users(store, config, lambda line: click.echo(f"kittiwake: {line}", err=True))
    click.echo(HEADER.format(stored.revision, config.name) + or_template(stored.text), nl=False)


@click.command(short_help="Replace the users file in the store.")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--force", is_flag=True, help="Apply FILE even if it is not based on the latest export.")
@cluster_option
def apply(file: Path, force: bool, config_path: str | None) -> None:
    """Replace the users and roles of a cluster with `store.url` by those in FILE, with immediate effect.

    The files that FILE refers to, such as token signing keys, are copied to the store too. The command fails if
    the users have changed since FILE was exported, or if FILE was exported from another cluster.
    """
    config = _config_with_store(config_path)
    text = read_text(file)
    header = _HEADER.match(text)
    if header and header[2] not in (None, config.name) and not force:
        raise CommandFailure(
            f"{file} has the users of cluster {header[2]!r}; --force puts them in place of those of {config.name!r}"
        )

    def replaced(stored: StoredUsers) -> StoredUsers:
        after, damage = stored.with_file(file.absolute(), text)  # with the header, so that line numbers are right
        body = text[header.end() :] if header else text
        is_up_to_date = stored.revision in (0, header and int(header[1]))  # at revision 0, the store has no users
        if not force and not is_up_to_date and body != stored.text:
            raise CommandFailure(
                f"{file} is not based on the stored users, which are at revision {stored.revision}: repeat your edit "
                "on a new `kittiwake user export`, or discard the other changes with --force"
            )
        for warning in damage:
            click.echo(f"warning: {warning}", err=True)
        return StoredUsers(after.revision, body, after.files, after.applied)

    run(lambda _: change_stored(config, replaced))


def _config_with_store(path: str | None) -> Config:
    config = chosen_config(path, guarded=False)
    if config.store.url is None:
        raise CommandFailure(f"this cluster has no store.url: edit {config.users_file} directly")
    return config
