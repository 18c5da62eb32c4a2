"""Policies that scale workers, and policies for single layers on a cluster that has workers."""

import json
from datetime import datetime

import pytest
import yaml
from click.testing import CliRunner
from msgspec.structs import replace

from actors.broker.storage.recording import Recorder, Recording
from actors.services.web.console.overview import cluster_screen, sample_of, size_screen
from actors.tools.commands.capacity_plan import plan
from actors.tools.commands.top_view import TopView, screen
from autoscaler.controller import Controller
from autoscaler.decision_metrics import DecisionMetrics
from autoscaler.explain import document, text_of
from autoscaler.inputs.observer import Observer
from autoscaler.inputs.signals import LAYERS
from autoscaler.model.fitted import FittedCapacity
from autoscaler.policy_check import contradictions
from autoscaler.policy_file import load_policy
from autoscaler.simulation.replay import fit, replay
from autoscaler.stages.forecast import PolicyForecast
from autoscaler.summary import summary
from cluster.config import Config
from cluster.messages import Peer, Report
from cluster.metrics.observed import Observed, Slice
from tests.support.autoscaling import decider, layer, policy, seen
from tests.support.cluster.coordinator import Control
from tests.support.manual import ROOT

PARTS = dict(zip(LAYERS, (0.7, 0.05, 0.1, 0.15), strict=True))
CAPACITY = 5000
WORKERS = {"worker": layer({"type": "utilization", "target": 0.6, "min": 0.3, "max": 0.75})}


def workers(*busy):
    """Return what the observer makes of workers with these utilisations. None is a silent worker."""
    observer, slots = Observer(1000), tuple(range(len(busy)))
    for second in (1, 2):
        slices = {}
        for slot, share in enumerate(busy):
            for name, part in PARTS.items():
                work = second * (share or 0)
                counters = {"useful_us": round(1e6 * work * part), "subscriptions": 100, "connections": 100}
                counters |= {"accepted": round(CAPACITY * work)}
                counters |= {"mqtt_messages": counters["accepted"]} if name == "connection_point" else {}
                report = share and Report(1000 * second, counters, {}, [], None)
                slices[Peer(name, slot)] = Slice(1, report, in_process=4, process=f"shared-{slot}")
        sizes = dict.fromkeys(LAYERS, len(busy))
        signals = observer.signals(Observed(1000 * second, 1, sizes, False, slices, partitions=(slots,)))
    return signals


def decided(signals, **parts):
    made = policy(**{"layers": WORKERS} | parts)
    assert not list(contradictions(made))
    controller = Controller(decider(made, FittedCapacity(), PolicyForecast(made.forecast, "UTC", 1)))
    return controller, [one.arguments for one in controller.tick(1_800_000_000, signals)]


SCHEDULE = [{"cron": "* * * * *", "layer": "worker", "min_replicas": 5, "for_s": 600}]
PRICES = {"replica_hour": dict.fromkeys(LAYERS, 1), "budget_per_hour": 13}


@pytest.mark.parametrize(
    ("signals", "parts", "size", "words"),
    [
        (workers(0.8), {}, 2, "busiest worker 80%"),
        (workers(0.92, 0.92), {}, 4, "busiest worker 92%"),
        (workers(0.7, 0.7), {}, None, "worker 2 stays"),
        (workers(0.1, 0.1), {}, 1, "worker 2 -> 1"),
        (workers(1.0, 0.2), {}, None, "workers are 20% to 100% busy"),
        (workers(0.1, None), {}, None, "not all slices have reported"),
        (workers(0.8, None), {}, 3, "busiest worker 80%"),
        (replace(workers(0.1, 0.1), floor=(2, "too many sessions")), {}, None, "too many sessions"),
        (replace(workers(1.0, 1.0), placeable=1), {}, 3, "room for 1 more"),
        (workers(1.0, 1.0), {"cost": PRICES}, 3, "8 -> 12 EUR/h"),
        (workers(0.1), {"forecast": {"method": "schedule", "schedule": SCHEDULE}}, 5, "the schedule asks for 5"),
        (workers(None), {"fallback": {"failure_threshold": 1, "replicas": {"worker": 3}}}, 3, "signals missing"),
        (seen(busy=dict.fromkeys(LAYERS, 0.2)), {}, 2, "busiest worker 80%"),
        (seen({"connection_point": 2}, busy={"connection_point": 0.1}), {}, None, "signals are missing"),
    ],
)
def test_workers_are_sized_by_their_whole_load(signals, parts, size, words):
    controller, requests = decided(signals, **parts)
    assert requests == ([{"workers": size}] if size else [])
    assert words in text_of(document(controller, 1))


def test_a_policy_for_layers_sees_each_process_by_itself():
    layers = {"connection_point": WORKERS["worker"]}
    assert decided(workers(0.6, 0.6), layers=layers)[0].last.layers[0].busy == pytest.approx(0.42)
    assert decided(workers(1.0, 1.0), layers=layers)[1] == [{"connection_points": 4}]


def test_the_metrics_count_workers_as_connection_points():
    metrics = DecisionMetrics()
    metrics.add(decided(workers(0.8))[0].last)
    assert metrics.values()["kittiwake_desired_replicas"]["connection_point", "decision"] == 2


@pytest.mark.parametrize(
    ("layers", "words"),
    [
        (WORKERS | {"matcher": layer()}, "either worker or single layers"),
        ({"worker": layer({"type": "ratio", "of": "matcher", "one_per": 1})}, "single layers only"),
        ({"worker": layer({"type": "memory", "target_per_replica": 1})}, "for matcher only"),
        ({"worker": layer(max_replicas=65)}, "at most 64"),
        ({"worker": layer(initial_replicas=2)}, "use min_replicas"),
    ],
)
def test_what_workers_cannot_do_is_refused(layers, words):
    ((_, text),) = contradictions(policy(layers=layers))
    assert words in text


def test_the_shipped_policy_has_the_objectives_of_the_balanced_one_and_shows_its_delays():
    own, balanced = (load_policy(ROOT / f"configs/{name}.yaml") for name in ("workers", "autoscaler"))
    written = yaml.safe_load((ROOT / "configs/workers.yaml").read_text())["layers"]["worker"]
    assert {"upscale_delay_s", "downscale_delay_s"} <= written.keys()
    assert [list(one) for one in written["behavior"].values()] == 2 * [["stabilization_window_s", "policies"]]
    assert replace(own, layers=balanced.layers, metadata=balanced.metadata) == balanced
    assert "worker: 1 to 64" in summary(own)


@pytest.mark.full
def test_a_recording_of_workers_serves_plan_and_replay(tmp_path):
    recorder = Recorder(tmp_path)
    for second in range(60):
        recorder.add(second, workers(0.4, 0.4) if second < 20 else workers(0.95, 0.95))
    recorder.close()
    output = CliRunner().invoke(plan, ["--json", f"--on={tmp_path}", f"--rate={3 * CAPACITY}"]).stdout
    planned = json.loads(output)["workers"]
    assert planned["capacity_per_s"] / planned["count"] == pytest.approx(CAPACITY, rel=0.3)
    made, recording = policy(layers=WORKERS), Recording(tmp_path)
    assert replay(made, recording, fit(recording), made).points[-1].sizes == dict.fromkeys(LAYERS, 4)


def test_plan_reports_when_no_number_of_workers_will_do():
    assert "even 64 would be" in CliRunner().invoke(plan, ["--rate=1000", "--changes=50000"]).stdout


def test_top_and_the_console_show_each_worker():
    control = Control(Config(), can_share=True).serve()
    control.ask("scale", workers=2)
    control.settle()
    status = control.machine.status()
    for member in status["members"]:
        member["measures"] = {"load_share": (0.125, 0.25)[member["worker"]]}
    text = "\n".join(screen(TopView(datetime(2026, 1, 1), status), 120, 40))
    assert "2 workers, in use: 100% (#1), 50% (#0)" in text
    assert "exit point 1 (#1)" in text
    cluster = cluster_screen(status, None, [], 0)
    assert cluster["workers"] == [(0, 0.5), (1, 1.0)]
    assert "The busiest worker works 100% of the time." in [one["text"] for one in cluster["findings"]]
    explained = document(decided(workers(1.0, 1.0))[0], 1) | {"trouble": ""}
    size = size_screen([sample_of(None, 0), sample_of(status, 1)], explained, [])
    assert (size["workers"]["slices"], size["workers"]["use"]) == ([None, 2], [None, 1.0])
    assert "busiest worker 100%" in size["workers"]["why_not_less"]
    assert size["decisions"][0]["what"] == "Workers 2 → 4"
