"""`kittiwake alarm`: lists, acknowledges and mutes the alarms of conditions."""

import asyncio
import contextlib
import getpass
import json
import sys
import time
from datetime import date, datetime, timedelta
from typing import Any

import click
import msgspec

from actors.broker.monitoring.text_table import table
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.condition import _arguments, _attribute, _cell, _device, _local_time
from actors.tools.commands.duration import DurationType
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.running import run
from actors.tools.commands.scale import ask
from cluster.conditions.mutes import has_values
from cluster.errors import KittiwakeError

note_option = click.option("--note", default="", metavar="TEXT", help="A note for your colleagues.")


def _end(text: str) -> datetime:
    """Parse a date and time, or a time of day, which means its next occurrence."""
    try:
        if text[2:3] != ":":  # not HH:MM
            return datetime.fromisoformat(text)
        today = datetime.fromisoformat(f"{date.today()}T{text}")
    except ValueError:
        raise ValueError(f"{text!r} is not a time such as 18:00 or 2031-05-17T08:00") from None
    return today if today.timestamp() > time.time() else today + timedelta(days=1)


@click.group(short_help="List, acknowledge and mute alarms.")
def alarm() -> None:
    """Work with the alarms of conditions, as on the console's Alarms screen. Times are in this machine's time zone.

    \b
    kittiwake alarm list
    kittiwake alarm mute truck=T7 --for 8h --note 'in the workshop'
    """


@alarm.command("list", short_help="Show the active alarms.")
@click.argument("search", default="")
@json_option
@cluster_option
def list_alarms(search: str, config_path: str | None, as_json: bool) -> None:
    """Show the active alarms, or those that have SEARCH as their severity, or in their condition and key.

    \b
    kittiwake alarm list warm
    """
    found = _request(config_path, "alarms", search=search)["alarms"]
    _print(
        found,
        "condition key kind severity since_s muted_until_s per acknowledged",
        "no active alarm was found",
        as_json,
    )


@alarm.command(short_help="Show past alarms, and who acknowledged them.")
@click.argument("search", default="")
@json_option
@cluster_option
def history(search: str, config_path: str | None, as_json: bool) -> None:
    """Show the alarms that have ended, newest first, or those whose condition and key contain SEARCH.

    The cluster's web server records them.

    \b
    kittiwake alarm history T7
    """
    found = _request(config_path, "alarm-history", search=search)["alarms"]
    empty = "no past alarm was found"
    if not chosen_config(config_path).web.enabled:
        empty += "; only the web server records them, and web.enabled is false"
    _print(found, "condition key kind severity since_s ended_s acknowledged note", empty, as_json)


@alarm.command(short_help="Record that you have seen alarms.")
@click.argument("condition")
@click.argument("keys", nargs=-1, metavar="[KEY | NAME=VALUE]...")
@note_option
@cluster_option
def acknowledge(condition: str, keys: tuple[str, ...], note: str, config_path: str | None) -> None:
    """Acknowledge the active alarms of CONDITION with these keys, or all of them. Exit code 1 if one is not active.

    Give the keys as `alarm list` prints them, or one device's values as for `alarm mute`.

    \b
    kittiwake alarm acknowledge warm T7 T9 --note 'the drivers know'
    kittiwake alarm acknowledge warm customer=acme truck=T7
    """
    active = _request(config_path, "alarms", search=condition)["alarms"]
    active = [one for one in active if one["condition"] == condition]
    chosen = [one for one in active if not keys or one["key"] in keys]
    missing = set(keys) - {one["key"] for one in chosen}
    if keys and not chosen and all("=" in one[1:] for one in keys):
        values = _device(keys)
        chosen = _with_values(active, values, exact=True) or _with_values(active, values, exact=False)
        missing = set() if chosen else {" ".join(keys)}
    if missing or not chosen:
        raise KittiwakeError(f"{condition} has no active alarm{f' for {min(missing)!r}' if missing else ''}")
    done = _request(config_path, "alarm-acknowledge", ids=[one["id"] for one in chosen], note=note)
    others = len(chosen) - done["acknowledged"]
    click.echo(f"{done['acknowledged']} acknowledged" + f", {others} already acknowledged or ended" * bool(others))


@alarm.command(short_help="Hold back the alarms of a device or condition.")
@click.argument("device", nargs=-1, metavar="[NAME=VALUE]...")
@click.option("--condition", default="", metavar="NAME", help="Mute only this condition.")
@click.option("--for", "for_s", type=DurationType(1), help="How long the mute lasts, such as 8h.")
@click.option("--until", type=_end, metavar="TIME", help="When it ends, such as 18:00 or 2031-05-17T08:00.")
@note_option
@cluster_option
def mute(
    device: tuple[str, ...],
    condition: str,
    for_s: float | None,
    until: datetime | None,
    note: str,
    config_path: str | None,
) -> None:
    """Mute the device with these attribute values, a condition, or one condition for one device.

    A muted alarm stays listed. Sinks that notify people send it when the mute ends, if it is still active.
    The mute replaces an earlier one of the same device and condition, and ends if its condition is removed.

    truck=55 means the number if such a device or alarm is listed, and otherwise also the text, which is truck='"55"'.

    \b
    kittiwake alarm mute truck=T7 --for 8h
    kittiwake alarm mute --condition warm --for 30m --note defrosting
    """
    from actors.services.web.console.devices.directory import is_listed

    if (for_s is None) == (until is None) or not (device or condition):
        raise click.UsageError("give a device or --condition, and either --for or --until")
    values, until_s = _device(device), until.timestamp() if until else time.time() + (for_s or 0)
    exact = bool(values) and is_listed(chosen_config(config_path), values)
    if not exact and any(type(_attribute(f"_={one}")[1]) in (int, float) for one in values.values()):
        with contextlib.suppress(KittiwakeError):
            exact = bool(_with_values(_request(config_path, "alarms")["alarms"], values, exact=True))
    new_mute = ask(
        config_path,
        lambda admin: admin.mute(condition, values, until_s=until_s, by=_operator(), note=note, exact=exact),
    )
    click.echo(
        f"muted until {_text('until_s', new_mute.until_s)}; to end it earlier: kittiwake alarm unmute {new_mute.id}"
    )
    as_text = {name: str(value) for name, value in values.items()}
    if values and not any(is_listed(chosen_config(config_path), one) for one in (values, as_text)):
        with contextlib.suppress(KittiwakeError):  # the mute is in force, so the command must not fail any more
            if all(one["muted_until_s"] != new_mute.until_s for one in _request(config_path, "alarms")["alarms"]):
                click.echo("warning: no listed device has these values, and no alarm is newly muted", err=True)


@alarm.command(short_help="End a mute now.")
@click.argument("id")
@cluster_option
def unmute(id: str, config_path: str | None) -> None:
    """End the mute with this ID, which `kittiwake alarm mutes` shows.

    \b
    kittiwake alarm unmute 3f9c01ab77de
    """
    ask(config_path, lambda admin: admin.unmute(id))
    click.echo("the mute has ended")


@alarm.command(short_help="Show what is muted.")
@json_option
@cluster_option
def mutes(config_path: str | None, as_json: bool) -> None:
    """Show the mutes that have not ended.

    \b
    kittiwake alarm mutes
    """
    found = msgspec.to_builtins(ask(config_path, lambda admin: admin.mutes()))
    _print(found, "id condition device until_s by note", "nothing is muted", as_json)


def _with_values(rows: list[dict[str, Any]], values: dict[str, Any], *, exact: bool) -> list[dict[str, Any]]:
    return [one for one in rows if has_values(one["per"], values, exact=exact)]


def _request(config_path: str | None, name: str, **body: object) -> dict[str, Any]:
    """Answer one of the console's requests in this process, so that the command needs no web server."""

    from actors.broker.clients.service_login import internal_client
    from actors.services.web.console.access import Caller
    from actors.services.web.console.alarms import AlarmsScreen
    from actors.services.web.console.watch import ClusterWatch
    from actors.services.web.site import Site
    from actors.services.web.users import KnownUsers

    class Operator(Caller):
        name = _operator()

    async def request(_: object) -> dict[str, Any]:
        site = Site(config, lambda: internal_client(config, "alarm"))
        await (watch := ClusterWatch(site)).status()  # its error says best why a cluster is unreachable
        screen, caller = AlarmsScreen(site, watch, None, sys.maxsize), Operator(site, KnownUsers(config), None, True)
        running, route = asyncio.create_task(screen.run(records=False)), screen.routes[name]
        try:
            await screen.loaded(caller)
            return await route.answer(caller, msgspec.convert(body, route.body))
        except msgspec.ValidationError as error:
            raise click.UsageError(str(error)) from error
        finally:
            running.cancel()
            await asyncio.wait([running])

    config = chosen_config(config_path)
    answer = run(request)
    if answer.get("note"):
        click.echo(f"warning: {answer['note']}", err=True)
    return answer


def _operator() -> str:
    try:
        return f"{getpass.getuser()} (command line)"
    except KeyError, OSError:  # a container's user may have no name
        return "the command line"


def _print(rows: list[dict[str, Any]], columns: str, empty: str, as_json: bool) -> None:
    lines = [tuple(name.removesuffix("_s").replace("_", " ").upper() for name in columns.split())]
    lines += [tuple(_cell(_text(name, one[name]) if one[name] else None) for name in columns.split()) for one in rows]
    click.echo(json.dumps(rows, indent=2) if as_json else table(lines) if rows else empty)


def _text(column: str, value: Any) -> str:
    if column.endswith("_s"):
        return _local_time(value)
    if column == "acknowledged":
        return ": ".join(filter(None, (value["by"], value["note"])))
    return _arguments(value) if column in ("device", "per") else str(value)
