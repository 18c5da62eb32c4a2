"""`kittiwake condition`: manages conditions, the named rules that the cluster runs."""

import contextlib
import json
import re
import shlex
import time
from typing import TYPE_CHECKING, Any

import click
import msgspec

from actors.broker.monitoring.text_table import table
from actors.tools.commands.choosing import chosen_config
from actors.tools.commands.filter_argument import expand_zone_files
from actors.tools.commands.options import cluster_option, json_option
from actors.tools.commands.scale import ask
from cluster.conditions.definition import scope_of
from cluster.errors import KittiwakeError
from cluster.rules.hints import subscription_hints
from cluster.wire.results import PLACES, SEVERITIES

if TYPE_CHECKING:
    from cluster.admin import Admin

_LONG_AREA = re.compile(r'(POLYGON \([^"]{40})[^"]{80,}')


@click.group(short_help="Define virtual sensors and alarms that the cluster runs.")
def condition() -> None:
    """Manage conditions: named rules that the cluster runs without a client, and whose results it publishes.

    \b
    kittiwake condition define warm 'temp is number then when temp > 8 lasting 10m per truck'
    kittiwake sub "condition == 'warm'"
    kittiwake condition list
    """


@condition.command(short_help="Define a rule whose results the cluster publishes.")
@click.argument("name")
@click.argument("filter", callback=expand_zone_files)
@click.option("--of", "sources", multiple=True, metavar="NAME", help="Use this condition's results as the input.")
@click.option("--replace", is_flag=True, help="Edit the condition of this name. Warns if its state is discarded.")
@click.option("--severity", type=click.Choice(SEVERITIES), help="How serious its alarms are. Default: unchanged.")
@click.option("--place", type=click.Choice(PLACES), help="Where a report aggregates readings. Default: unchanged.")
@cluster_option
def define(
    name: str,
    filter: str,
    sources: tuple[str, ...],
    replace: bool,
    severity: str | None,
    place: str | None,
    config_path: str | None,
) -> None:
    """Define the condition NAME. FILTER must have a rule after `then`. Repeating a definition has no effect.

    \b
    kittiwake condition define centre 'district == 1 then show mean(no2) as no2 within 30m every 15m'
    kittiwake condition define smog 'true then when no2 > 40 per condition' --of centre
    """
    defined = ask(
        config_path,
        lambda admin: admin.define(name, filter, of=sources, replace=replace, severity=severity, place=place),
    )
    if "warning" in defined:
        click.echo(f"warning: {defined['warning']}", err=True)
    known = None
    with contextlib.suppress(KittiwakeError):  # the condition is defined, so the command must not fail any more
        known = {one["name"]: one for one in ask(config_path, _conditions_with_mutes)}
    for mute in known[name]["mutes"] if known and name in known else ():
        click.echo(f"warning: {name} is muted {_cell(_mute_text(mute))}", err=True)
    for hint in subscription_hints(filter, None if known is None else list(known)):
        click.echo(f"warning: {hint}", err=True)
    click.echo(f"{name} runs at connection point {defined['connection_point']}")
    click.echo(f"its results: kittiwake sub \"condition == '{name}'\"")


@condition.command("list", short_help="Show all conditions and shared rules.")
@json_option
@cluster_option
def list_conditions(config_path: str | None, as_json: bool) -> None:
    """Show all conditions and the rules that subscribers share, on how many cores each runs, and which are muted.

    \b
    kittiwake condition list
    """
    conditions = ask(config_path, _conditions_with_mutes)
    if as_json:
        click.echo(json.dumps(conditions, indent=2))
        return
    rows: list[tuple[str, ...]] = [("NAME", "STATE", "KIND", "USER", "OF", "RUNS ON", "FILTER AND RULE")]
    columns = "name", "state", "kind", "user", "of", "runs_on", "text"
    shown = (
        one | {"state": _state(one), "runs_on": _runs_on(one), "text": _LONG_AREA.sub(r"\1...", one["text"])}
        for one in conditions
    )
    rows += [tuple(_cell(one[key]) for key in columns) for one in shown]
    click.echo(table(rows) if conditions else "no condition is defined")
    for one in conditions:
        if one.get("skipped"):
            click.echo(
                f"warning: {one['name']} has skipped {one['skipped']:,} of its readings: {one['skipped_reason']}",
                err=True,
            )


@condition.command(short_help="Show one condition, and why it does not run.")
@click.argument("name")
@json_option
@cluster_option
def show(name: str, config_path: str | None, as_json: bool) -> None:
    """Show the condition NAME: its input and mutes, where it runs or why not, and which conditions use its results.

    \b
    kittiwake condition show centre
    """
    known = {one["name"]: one for one in ask(config_path, _conditions_with_mutes)}
    if name not in known:
        raise KittiwakeError(f"there is no condition {name!r}")
    details = known[name] | {"taken_by": [other for other, one in known.items() if name in one["of"]]}
    spread = [f"{one['share']:.0%} at connection point {one['connection_point']}" for one in details.get("spread", ())]
    shown = details | {"state": _state(details), "spread": spread, "mutes": list(map(_mute_text, details["mutes"]))}
    del shown["muted_until_s"]  # the state has it
    rows: list[tuple[str, ...]] = [(key.replace("_", " "), _cell(value)) for key, value in shown.items()]
    click.echo(json.dumps(details, indent=2) if as_json else table(rows))


@condition.command(short_help="Remove a condition with its state.")
@click.argument("name")
@cluster_option
def remove(name: str, config_path: str | None) -> None:
    """Remove the condition NAME, its state, its mutes and its retained (valid) results.

    \b
    kittiwake condition remove centre
    """
    ask(config_path, lambda admin: admin.undefine(name))
    click.echo(f"{name} is removed")


@condition.command(short_help="Delete a device's state in all rules.")
@click.argument("device", nargs=-1, required=True, metavar="NAME=VALUE...")
@click.option("--only", "name", default="", metavar="CONDITION", help="Retire the device only in this condition.")
@cluster_option
def retire(device: tuple[str, ...], name: str, config_path: str | None) -> None:
    """Delete the state of the device with these attribute values, so that it is no longer silent, alarming or ranked.

    The command affects conditions, shared rules and the rules of all clients. VALUE is a number, true, false or text;
    write id='"17"' for text that looks like a number. Without --only, the device also leaves the console's list until
    its next reading. Exit code 1 if there was nothing to delete.

    \b
    kittiwake condition retire truck=T1
    kittiwake condition retire customer=acme truck=T1 --only warm
    """
    from actors.services.web.console.devices.directory import is_listed

    values = _device(device)
    had_row = not name and is_listed(chosen_config(config_path), values)
    rules = ask(config_path, lambda admin: admin.retire(values, condition=name))
    if not rules and not had_row:
        quoted = [f"{key}='\"{value}\"'" for key, value in values.items() if type(value) in (int, float)]
        hint = f"; if the device sends text, write {' '.join(quoted)}" if quoted else ""
        raise KittiwakeError(f"no rule has state for {json.dumps(values, ensure_ascii=False)}{hint}")
    click.echo(f"retired in {rules} rule{'s' * (rules != 1)}" if rules else "removed from the list of devices")


async def _conditions_with_mutes(admin: Admin) -> list[dict[str, Any]]:
    """Return the conditions, each with its `mutes`, and with `muted_until_s` for a mute of all its alarms."""
    conditions, muting, now_s = await admin.conditions(), await admin._mute_state(), time.time()
    for one in conditions:
        one["muted_until_s"] = muting.condition_until(one["name"], scope_of(one["receives"]), now_s)
        one["mutes"] = msgspec.to_builtins(muting.of_condition(one["name"], now_s))
    return conditions


def _state(found: dict[str, Any]) -> str:
    if found["muted_until_s"]:
        return f"{found['state']}, muted until {_local_time(found['muted_until_s'])}"
    return f"{found['state']}, partly muted" if found["mutes"] else str(found["state"])


def _mute_text(mute: dict[str, Any]) -> str:
    devices = f"for {_arguments(mute['device'])} " if mute["device"] else ""
    return f"{devices}until {_local_time(mute['until_s'])} (mute {mute['id']})"


def _local_time(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(unix_s))


def _runs_on(found: dict[str, Any]) -> str:
    cores = len(found["spread"])
    if cores and found["place"] == "gateways":
        return f"1 core, {found['summarising_gateways']} of {found['gateways']} gateways"
    return f"{cores} cores" if cores > 1 else f"1 core ({found['undivided']})" if cores else ""


def _device(arguments: tuple[str, ...]) -> dict[str, bool | int | float | str]:
    values: dict[str, bool | int | float | str] = {}
    for name, value in map(_attribute, arguments):
        if values.setdefault(name, value) != value:
            raise click.BadParameter(f"{name!r} has several values; run the command once for each device")
    return values


def _attribute(argument: str) -> tuple[str, bool | int | float | str]:
    name, equals, text = argument.partition("=")
    if not (name and equals):
        raise click.BadParameter(f"{argument!r} is not NAME=VALUE, such as truck=T1")
    try:
        return name, msgspec.json.decode(text, type=bool | int | float | str)
    except msgspec.DecodeError:
        return name, text


def _arguments(device: dict[str, Any]) -> str:
    """Return the NAME=VALUE arguments that `_device` reads as these values, quoted for a shell."""
    arguments = []
    for name, value in device.items():
        text = str(value) if _attribute(f"_={value}")[1] == value else json.dumps(value)
        arguments.append(f"{shlex.quote(name)}={shlex.quote(text)}")
    return " ".join(arguments)


def _cell(value: object) -> str:
    text = ", ".join(value) if isinstance(value, list) else "" if value is None else str(value)
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text) or "-"
