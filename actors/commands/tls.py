"""`kittiwake tls`: certificates for a trial."""

from __future__ import annotations

import os
from pathlib import Path

import click

from actors.commands.failures import CommandFailure


@click.group(short_help="Make TLS certificates for a trial.")
def tls() -> None:
    """Make the certificates with which clients and connection points speak TLS.

    \b
    kittiwake tls new broker.city.example 192.0.2.7
    """


@tls.command(short_help="Make ca.pem, server.pem and server.key.")
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True)
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    metavar="DIRECTORY",
    help="Where the files are written; without it, the working directory.",
)
def new(hosts: tuple[str, ...], directory: Path) -> None:
    """Make a certificate for the names and IP addresses HOST by which clients reach the broker.

    Writes ca.pem, which clients get, and server.pem and server.key, which client_port.tls of the configuration names.
    They are good for a year, and for localhost as well. For other names make new ones; clients then need the new
    ca.pem. A certificate of your own authority does as well.

    \b
    kittiwake tls new broker.city.example 192.0.2.7
    """
    from actors.commands.certificates import new_certificates

    if directory != Path():
        directory = directory.absolute()  # the configuration may be in another folder
    files = {name: directory / name for name in ("ca.pem", "server.pem", "server.key")}
    for path in files.values():
        if path.exists():
            raise CommandFailure(f"{path} is there already; remove it, or choose another folder by --directory")
    try:
        made = new_certificates(hosts)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="HOST") from error
    directory.mkdir(parents=True, exist_ok=True)
    for name, text in (("server.key", made.key), ("server.pem", made.server), ("ca.pem", made.authority)):
        mode = 0o600 if name == "server.key" else 0o644
        with os.fdopen(os.open(files[name], os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(text)
    url = f"kittiwakes://{f'[{hosts[0]}]' if ':' in hosts[0] else hosts[0]}:7400"
    click.echo(
        f"made {', '.join(map(str, files.values()))}; good until {made.until:%Y-%m-%d}\n"
        f"in the broker's configuration:  client_port: {{host: 0.0.0.0, tls: {{certificate: {files['server.pem']}, "
        f"key: {files['server.key']}}}}}\n"
        f"clients need ca.pem:            kittiwake sub --url {url} --ca ca.pem\n"
        f'                                connect("{url}", ca="ca.pem")',
        err=True,
    )
