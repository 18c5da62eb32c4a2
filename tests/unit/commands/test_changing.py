"""Every command is known either to change a cluster, and so to name it, or not to."""

import click

from actors.cli import main
from actors.tools.commands.changing import CHANGING

OTHERS = """
    up, edge run, demo, backup, restore, status, top, web, transitions, check, why, trace, busiest, completion,
    pub, sub, replay, sources, edge check, edge sent, edge status, autoscaler explain, autoscaler plan,
    autoscaler replay, store dead-letters, user check, user export, user list, condition list, condition show,
    alarm history, alarm list, alarm mutes, sink list, sink test, dead-letters list, pipeline status, output ls,
    output tail, output verify, clients list, analyse, config, import, link, policy, tls
"""
"""The commands and groups that change no cluster's state, or that name the cluster in their own output."""


def commands(group, words=()):
    for name in group.list_commands(click.Context(group)):
        command = group.get_command(click.Context(group), name)
        if isinstance(command, click.Group):
            yield from commands(command, (*words, name))
        else:
            yield " ".join((*words, name)), command


def test_every_command_is_classified():
    others, found = {one.strip() for one in OTHERS.split(",")}, dict(commands(main))
    assert {name for name in found if not {name, name.split()[0]} & others} == set(CHANGING)
    for name, needed in CHANGING.items():
        assert {needed or "config_path", "config_path"} <= {one.name for one in found[name].params}, name
