"""`kittiwake tls`: generates and renews TLS certificates."""

import itertools
import os
from pathlib import Path
from typing import NamedTuple

import click

from actors.tools.commands.failures import CommandFailure
from cluster.helpers.files import exists, replace_file

LANE_HOSTS = ("kittiwake-lanes",)
directory_option = click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=".",
    metavar="DIRECTORY",
    help="Folder for the files. Default: the working directory.",
)


class Files(NamedTuple):
    ca: Path
    ca_key: Path
    certificate: Path
    key: Path

    @classmethod
    def at(cls, directory: Path, lanes: bool) -> Files:
        if directory != Path():
            directory = directory.absolute()  # the configuration file may be in another folder
        ca, own = ("lanes-ca", "lanes") if lanes else ("ca", "server")
        return cls(*(directory / f"{name}.{ending}" for name in (ca, own) for ending in ("pem", "key")))


@click.group(short_help="Generate and renew TLS certificates.")
def tls() -> None:
    """Generate certificates for TLS between clients and connection points.

    \b
    kittiwake tls new broker.city.example 192.0.2.7
    kittiwake tls renew
    """


@tls.command(short_help="Generate ca.pem, ca.key, server.pem and server.key.")
@click.argument("hosts", metavar="HOST...", nargs=-1)
@click.option("--lanes", is_flag=True, help="Generate the files for TLS between the cluster's machines. Takes no HOST.")
@click.option("--rsa", is_flag=True, help="Use RSA keys instead of elliptic curves, for devices that support only RSA.")
@directory_option
def new(hosts: tuple[str, ...], lanes: bool, rsa: bool, directory: Path) -> None:
    """Generate a certificate for each DNS name or IP address HOST that clients use to reach the broker.

    Writes ca.pem, for the clients, and server.pem and server.key, for client_port.tls in the configuration. The
    certificate is valid for one year and also covers localhost. You can also use a certificate from your own CA.

    ca.pem is valid for 20 years. Its key is written to ca.key, which only `kittiwake tls renew` needs. Keep ca.key
    secret: its holder can pose as any server to the clients that trust ca.pem.

    No file is overwritten. If ca.key is the only one of the four in the folder, it is renamed, for example to ca.key.1.

    With --lanes, writes lanes-ca.pem, lanes.pem and lanes.key, for lanes.tls in the configuration, and lanes-ca.key.

    \b
    kittiwake tls new broker.city.example 192.0.2.7
    kittiwake tls new --lanes
    """
    from actors.tools.commands.certificates import new_certificates

    if lanes == bool(hosts):
        raise click.UsageError("--lanes takes no HOST" if lanes else "Missing argument 'HOST...'.")
    ca, ca_key, certificate, key = files = Files.at(directory, lanes)
    is_key_left = [path for path in files if exists(path)] == [ca_key]  # a script has removed the other three
    for path in files:
        if exists(path) and not is_key_left:
            renewal = f"; `kittiwake tls renew{' --lanes' * lanes}` renews the certificate" if exists(ca_key) else ""
            raise CommandFailure(
                f"{path} is there already; remove it, or choose another folder by --directory{renewal}"
            )
    try:
        made = new_certificates(hosts or LANE_HOSTS, mutual=lanes, use_rsa=rsa)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="HOST") from error
    directory.mkdir(parents=True, exist_ok=True)
    if is_key_left:
        names = (Path(f"{ca_key}.{number}") for number in itertools.count(1))
        kept = ca_key.rename(next(path for path in names if not os.path.lexists(path)))
        click.echo(f"renamed the former authority's key to {kept}; delete it once no client trusts it", err=True)
    for path, text in zip(files, (made.authority, made.authority_key, made.server, made.key), strict=True):
        mode = 0o600 if path in (ca_key, key) else 0o644
        with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            file.write(text)
    click.echo(f"made {ca}, {certificate}, {key}; good until {made.until:%Y-%m-%d}", err=True)
    click.echo(f"keep {ca_key} secret; `kittiwake tls renew{' --lanes' * lanes}` needs it before that day", err=True)
    if lanes:
        setting = f"lanes: {{tls: {{ca: {ca}, certificate: {certificate}, key: {key}}}}}"
        click.echo(f"in the broker's configuration:  {setting}\ncopy these three files to every machine", err=True)
        return
    url = f"kittiwakes://{f'[{hosts[0]}]' if ':' in hosts[0] else hosts[0]}:7400"
    everywhere = '"*"' if any(":" in host for host in hosts) else "0.0.0.0"  # the latter is for IPv4 only
    click.echo(
        f"in the broker's configuration:  client_port: {{host: {everywhere}, tls: {{certificate: {certificate}, "
        f"key: {key}}}}}\n"
        f"clients need ca.pem:            kittiwake sub --url {url} --ca ca.pem\n"
        f'                                connect("{url}", ca="ca.pem")',
        err=True,
    )


@tls.command(short_help="Renew server.pem, or add names to it.")
@click.argument("hosts", metavar="[HOST]...", nargs=-1)
@click.option("--lanes", is_flag=True, help="Renew lanes.pem, with lanes-ca.key. Takes no HOST.")
@directory_option
def renew(hosts: tuple[str, ...], lanes: bool, directory: Path) -> None:
    """Replace server.pem with a certificate that is valid for one year from now, and add each HOST to its names.

    Needs the four files of `kittiwake tls new`, and changes only server.pem, which may have expired. Clients keep their
    ca.pem. A running broker loads the new certificate within a minute, and keeps its connections. To replace a lost or
    damaged server.pem, delete it and name every HOST.

    \b
    kittiwake tls renew
    kittiwake tls renew mqtt.city.example
    """
    from actors.tools.commands.certificates import renewed_certificate

    if lanes and hosts:
        raise click.UsageError("--lanes takes no HOST")
    files = Files.at(directory, lanes)
    if not exists(files.ca):
        folder = files.ca.parent.absolute()
        raise CommandFailure(
            f"{folder} has no {files.ca.name}; give the folder of `kittiwake tls new` with --directory"
        )
    if not exists(files.ca_key):
        raise CommandFailure(
            f"{files.ca_key} is missing, and only that key can renew the certificate. Restore it from your copy. "
            "Without one, as after an earlier release, run `kittiwake tls new` in another folder, and distribute its "
            f"{files.ca.name} before you switch"
        )
    try:
        made = renewed_certificate(*files, LANE_HOSTS if lanes else hosts, mutual=lanes)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="HOST") from error
    target = files.certificate.resolve()  # a link stays a link
    umask = os.umask(0)  # the broker may run as another user, and must still be able to read the file
    try:
        replace_file(target, made.certificate, mode=0o644, keeps_owner=True)
    finally:
        os.umask(umask)
    click.echo(f"renewed {files.certificate} for {', '.join(made.hosts)}; good until {made.until:%Y-%m-%d}", err=True)
    if lanes:
        click.echo(f"copy {files.certificate.name} to every machine", err=True)
    if made.is_last:
        click.echo(f"warning: {files.ca} expires on that day too; replace it with `kittiwake tls new`", err=True)
