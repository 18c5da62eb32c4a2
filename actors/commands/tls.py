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
@click.argument("hosts", metavar="HOST...", nargs=-1)
@click.option("--lanes", is_flag=True, help="Generate the files for TLS between the cluster's machines. Takes no HOST.")
@click.option("--rsa", is_flag=True, help="Use RSA keys instead of elliptic curves, for devices that support only RSA.")
@click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    metavar="DIRECTORY",
    help="Folder for the files. Default: the working directory.",
)
def new(hosts: tuple[str, ...], lanes: bool, rsa: bool, directory: Path) -> None:
    """Generate a certificate for each DNS name or IP address HOST that clients use to reach the broker.

    Writes ca.pem, for the clients, and server.pem and server.key, for client_port.tls in the configuration. The
    certificate is valid for one year and also covers localhost. To add names, generate new files and give clients the
    new ca.pem. You can also use a certificate from your own CA.

    With --lanes, writes lanes-ca.pem, lanes.pem and lanes.key, for lanes.tls in the configuration.

    \b
    kittiwake tls new broker.city.example 192.0.2.7
    kittiwake tls new --lanes
    """
    from actors.commands.certificates import new_certificates

    if lanes == bool(hosts):
        raise click.UsageError("--lanes takes no HOST" if lanes else "Missing argument 'HOST...'.")
    if directory != Path():
        directory = directory.absolute()  # the configuration file may be in another folder
    names = ("lanes-ca.pem", "lanes.pem", "lanes.key") if lanes else ("ca.pem", "server.pem", "server.key")
    ca, certificate, key = (directory / name for name in names)
    for path in (ca, certificate, key):
        if path.exists():
            raise CommandFailure(f"{path} is there already; remove it, or choose another folder by --directory")
    try:
        made = new_certificates(hosts or ("kittiwake-lanes",), mutual=lanes, use_rsa=rsa)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="HOST") from error
    directory.mkdir(parents=True, exist_ok=True)
    for path, text, mode in ((key, made.key, 0o600), (certificate, made.server, 0o644), (ca, made.authority, 0o644)):
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(text)
    click.echo(f"made {ca}, {certificate}, {key}; good until {made.until:%Y-%m-%d}", err=True)
    if lanes:
        setting = f"lanes: {{tls: {{ca: {ca}, certificate: {certificate}, key: {key}}}}}"
        click.echo(f"in the broker's configuration:  {setting}\ncopy the three files to every machine", err=True)
        return
    url = f"kittiwakes://{f'[{hosts[0]}]' if ':' in hosts[0] else hosts[0]}:7400"
    click.echo(
        f"in the broker's configuration:  client_port: {{host: 0.0.0.0, tls: {{certificate: {certificate}, "
        f"key: {key}}}}}\n"
        f"clients need ca.pem:            kittiwake sub --url {url} --ca ca.pem\n"
        f'                                connect("{url}", ca="ca.pem")',
        err=True,
    )
