"""`kittiwake tls`: generates trial TLS certificates."""

from __future__ import annotations

import os
from pathlib import Path

import click

from actors.commands.failures import CommandFailure


@click.group(short_help="Generate trial TLS certificates.")
def tls() -> None:
    """Generate certificates for TLS between clients and connection points.

    \b
    kittiwake tls new broker.city.example 192.0.2.7
    """


@tls.command(short_help="Generate ca.pem, server.pem and server.key.")
@click.argument("hosts", metavar="HOST...", nargs=-1, required=True)
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    metavar="DIRECTORY",
    help="Folder for the files. Default: the working directory.",
)
def new(hosts: tuple[str, ...], directory: Path) -> None:
    """Generate a certificate for each DNS name or IP address HOST that clients use to reach the broker.

    Writes ca.pem, for the clients, and server.pem and server.key, for client_port.tls in the configuration. The
    certificate is valid for one year and also covers localhost. To add names, generate new files and give clients the
    new ca.pem. You can also use a certificate from your own CA.

    \b
    kittiwake tls new broker.city.example 192.0.2.7
    """
    from actors.commands.certificates import new_certificates

    if directory != Path():
        directory = directory.absolute()  # the configuration file may be in another folder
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
