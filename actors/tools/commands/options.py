"""Options that several commands share."""

import functools
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import click
from click.core import ParameterSource

DEFAULT_URL = "kittiwake://127.0.0.1:7400"


def options[Command: Callable[..., Any]](*decorators: Callable[[Command], Command]) -> Callable[[Command], Command]:

    def add(command: Command) -> Command:
        for decorator in reversed(decorators):
            command = decorator(command)
        return command

    return add


def _found_url(ctx: click.Context, param: click.Parameter, url: str) -> str:
    """Return the --url value if one was given, otherwise the URL of the cluster on this machine."""
    if ctx.get_parameter_source(str(param.name)) != ParameterSource.DEFAULT:
        return url
    from actors.tools.commands.choosing import chosen_url

    return chosen_url()


def completing(names: Callable[[click.Context], Iterable[str]]) -> Callable[[click.Context, Any, str], list[str]]:
    """Return a `shell_complete` function that offers these names."""
    return lambda ctx, _, typed: [name for name in names(ctx) if name.startswith(typed)]


class ClientOptions(NamedTuple):
    url: str
    client_id: str | None = None
    """None generates a random id."""
    user: str | None = None
    """None uses KITTIWAKE_USER, or connects without a login."""
    ca: str | None = None
    """File of trusted CA certificates. None uses the system's trust store."""


def client_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options --url, --client-id, --user and --ca, and pass them to the command as `client`."""

    @functools.wraps(command)
    def called(*arguments: Any, url: str, client_id: str | None, user: str | None, ca: str | None, **rest: Any) -> Any:
        return command(*arguments, client=ClientOptions(url, client_id, user, ca), **rest)

    for option in (
        click.option(
            "--ca",
            type=click.Path(dir_okay=False),
            envvar="KITTIWAKE_CA",
            show_envvar=True,
            metavar="FILE",
            help="For kittiwakes://: the CA certificates to trust, such as the ca.pem from "
            "`kittiwake tls new`. Default: the system's trust store.",
        ),
        click.option(
            "--user",
            envvar="KITTIWAKE_USER",
            show_envvar=True,
            metavar="NAME",
            help="User name for the login. The password is read from KITTIWAKE_PASSWORD, or prompted for.",
        ),
        click.option("--client-id", metavar="ID", help="The client id. Default: a random id."),
    ):
        called = option(called)
    return click.option(
        "--url",
        default=DEFAULT_URL,
        envvar="KITTIWAKE_URL",
        show_default=True,
        show_envvar=True,
        metavar="URL",
        callback=_found_url,
        help="The cluster's address: kittiwake://host:port[,host:port...], or kittiwakes:// for TLS. If omitted, a "
        "cluster running on this machine is preferred to the default.",
    )(called)


acknowledge_option = click.option(
    "--ack",
    type=click.Choice(["none", "matched", "stored"]),
    default="matched",
    show_default=True,
    help="Acknowledgement to wait for: none, matched (and handed over for delivery), or stored as well.",
)


config_option = click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="The cluster's YAML file. Default: one slice per layer on this machine.",
)


cluster_option = click.option(
    "--config",
    "config_path",
    type=click.Path(),
    metavar="FILE|NAME",
    help="The cluster's YAML file, name or data directory. Default: KITTIWAKE_CONFIG, "
    "or the cluster that runs on this machine.",
)
"""For a command that addresses an existing cluster. See `choosing.chosen_config`."""


json_option = click.option("--json", "as_json", is_flag=True, help="Print the full result as JSON.")
