"""Clusters whose slices share processes, and their load."""

from collections import Counter

from cluster.config import Config, ProcessSettings
from cluster.messages import (
    DATA_LAYERS,
    Peer,
    Report,
)
from tests.support.cluster.coordinator import Control

CP, AP, M0, EP = [Peer(layer, 0) for layer in DATA_LAYERS]
MB = 1 << 20


def configured(placement="auto", **sections):
    return Config(processes=ProcessSettings(placement=placement, split_after_s=2, merge_after_s=20), **sections)


def cluster(placement="auto", **sections):
    return Control(configured(placement, **sections), can_share=True).serve()


def groups(control):
    """Return the numbers of slices in the processes, largest first."""
    names = [control.machine.process_of(peer) or peer for peer, _ in control.machine.processes()]
    return sorted(Counter(names).values(), reverse=True)


def load(control, cores, seconds, *, machine_cores=4, settles=True, movable=0.6, **gauges):
    """Give each process this load. In a shared process, the slices behind the connection point do `movable` of it."""

    def weight(peer):
        return 1 - movable if peer.layer == CP.layer else movable / 3

    for _ in range(seconds):
        control.pass_ms(1000)
        for peer, record in list(control.machine._shared.records.items()):
            if record.join is not None:
                last = record.measured or Report(0, {"cpu_us": 0}, {}, [], None)
                counters = {"cpu_us": last.counters["cpu_us"] + int(cores * 1e6), "resident_bytes": 400 * MB}
                share = weight(peer) / sum(map(weight, control.machine._shared.in_process_of(peer)))
                counters["useful_us"] = last.counters.get("useful_us", 0) + int(share * cores * 1e6)
                at_ms = last.at_ms + 1000
                control.say(peer, Report(at_ms, counters | gauges, {}, [], None, [], (2000 * at_ms, machine_cores)))
        while settles and control.answer():
            pass


def history(control):
    return [(one["placement"], one["state"]) for one in control.ask("transitions")["operations"]]


def taken(control, kind):
    return [one for one in control.take() if isinstance(one, kind)]


def split_cluster():
    control = cluster()
    load(control, 1.0, 5)
    assert groups(control) == [1, 1, 1, 1]
    return control
