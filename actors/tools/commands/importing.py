"""`kittiwake import`: converts another broker's configuration."""

import os
import shlex
from pathlib import Path

import click

from actors.tools.commands.failures import CommandFailure
from cluster.helpers.quantities import plural


@click.group("import", short_help="Convert another broker's configuration.")
def import_() -> None:
    """Convert another broker's listeners, users and permissions.

    \b
    kittiwake import mosquitto /etc/mosquitto/mosquitto.conf
    """


@import_.command(short_help="Convert mosquitto.conf with its password and ACL files.")
@click.argument("conf", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    metavar="DIRECTORY",
    help="Folder for the new files. Default: the working directory.",
)
def mosquitto(conf: Path, directory: Path) -> None:
    """Convert the Mosquitto configuration file CONF, with its included files, password files and ACL files.

    Writes broker.yaml, and users.yaml if Mosquitto restricts access. Existing passwords keep working, and existing
    files are never overwritten. Each line that is not converted exactly is reported with its file and line number.

    \b
    kittiwake import mosquitto /etc/mosquitto/mosquitto.conf
    kittiwake up --config broker.yaml
    """
    from actors.tools.mosquitto.conversion import CONFIG_FILE, convert
    from actors.tools.mosquitto.source import KINDS

    result = convert(conf)
    files = {directory / name: text for name, text in result.files.items()}
    _create(files)
    for kind in KINDS:
        if remarks := result.report.of(kind):
            click.echo("\n  ".join([f"{kind}:", *remarks]).encode(errors="backslashreplace").decode())
    counts = [plural(len(result.config.mqtt.listeners), "listener")]
    if result.users is not None:
        counts += [plural(len(result.users.users), "user"), plural(len(result.users.roles), "role")]
    click.echo(f"wrote {' and '.join(map(str, sorted(files)))}: {', '.join(counts)}")
    click.echo(f"stop Mosquitto, then run: kittiwake up --config {shlex.quote(str(directory / CONFIG_FILE))}")


def _create(files: dict[Path, str]) -> None:
    """Create all files, readable only by their owner, or none of them."""
    created = []
    try:
        for path, text in files.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                created.append(path)
                file.write(text.encode())
    except OSError as error:
        for path in created:
            path.unlink()
        raise CommandFailure(
            f"{error.filename or path}: {error.strerror}; nothing was written, and --directory chooses another folder"
        ) from error
