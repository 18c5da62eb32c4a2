"""`kittiwake autoscaler plan` turns a given load into slice counts, with reasons."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from actors.broker.storage.recording import Recorder
from actors.tools.commands.capacity_plan import lines, plan
from autoscaler.inputs.signals import LAYERS
from autoscaler.model.capacity import CapacityModel
from autoscaler.model.costs import Load
from cluster.messages import MATCHER
from tests.unit.autoscaler.capacity_support import reported, sizes

CONFIGS = Path(__file__).parents[3] / "configs"


def ran(*arguments: str) -> Result:
    return CliRunner().invoke(plan, arguments)


@pytest.fixture
def interest(tmp_path: Path) -> Path:
    path = tmp_path / "interest.json"
    path.write_text(
        json.dumps(
            {
                "publications_per_second": 9000,
                "matches_per_publication": 20,
                "subscriptions": 100_000,
                "bytes_per_publication": 200,
            }
        )
    )
    return path


def test_mqtt_devices_need_more_connection_points() -> None:
    words = ["--rate", "50000", "--notifications", "1"]
    assert "(--mqtt-share 1): 20 keep the busiest" in ran(*words).output
    document = json.loads(ran(*words, "--mqtt-share", "1", "--json").output)
    assert document["layers"]["connection_point"]["slices"] == 20


@pytest.mark.parametrize(
    ("devices", "has_policy", "count"), [(10, False, 1), (250_000, False, 3), (25_000, True, 3), (10**6, True, None)]
)
def test_quiet_devices_need_workers_for_their_sessions(devices, has_policy, count):
    policy = ["--policy", str(CONFIGS / "workers.yaml")] * has_policy
    document = json.loads(ran("--rate", "10", "--devices", str(devices), *policy, "--json").output)
    assert document["workers"]["count"] == count
    assert document["layers"]["connection_point"]["slices"] == -(-devices // 100_000)


def test_tls_devices_need_more_workers_memory_and_time_to_return() -> None:
    words = ["--rate", "10000", "--notifications", "1", "--devices", "100000"]
    plain, tls = (json.loads(ran(*words, flag, "--json").output) for flag in ("--mqtt-share=1", "--tls"))
    assert plain["load"] == tls["load"]
    assert plain["workers"]["count"] < tls["workers"]["count"]
    assert all(plain["devices"][key] < tls["devices"][key] for key in ("memory_bytes", "return_s"))
    assert "With 100,000 persistent MQTT devices on TLS, these workers need" in ran(*words, "--tls").output


def test_a_summary_of_interest_is_enough(interest: Path) -> None:
    done = ran("--interest", str(interest), "--policy", str(CONFIGS / "autoscaler.yaml"), "--json")
    assert done.exit_code == 0, done.output
    document = json.loads(done.stdout)
    assert document["load"] == {
        "mqtt_share": 0,
        "publications_per_s": 9000,
        "subscriptions": 100_000,
        "notifications_per_publication": 20,
        "changes_per_s": 0,
    }
    assert set(document["layers"]) == set(LAYERS)
    for one in document["layers"].values():
        assert one["utilization"] <= one["target"]
        assert "nothing was measured yet" in one["confidence"]
    assert document["currency"] == "EUR"
    assert document["cost_per_hour"] > 0
    assert document["capacity_per_s"] > 9000


def test_options_go_before_the_summary_and_a_recording_before_the_prior(interest: Path, tmp_path: Path) -> None:
    recorder = Recorder(tmp_path / "signals")
    for second in range(1, 200):
        load = Load(200.0 + 10 * second, 200_000, 2)
        recorder.add(float(second), reported(sizes(1 + second // 100), load))
    recorder.close()
    arguments = ("--interest", str(interest), "--rate", "4000", "--subscriptions", "200000", "--notifications", "2")
    before = json.loads(ran(*arguments, "--json").stdout)
    after = json.loads(ran(*arguments, "--on", str(tmp_path / "signals"), "--json").stdout)
    assert before["layers"][MATCHER]["slices"] == 1
    assert after["layers"][MATCHER]["slices"] == 3, "this cluster is slower than the one of the prior"
    assert "199 observations at 2 sizes" in after["layers"][MATCHER]["confidence"]
    after["layers"][MATCHER]["confidence"] = "alone"
    for layer in set(LAYERS) - {MATCHER}:
        after["layers"][layer]["confidence"] = "together"
    told = [line for line in lines(after) if line.startswith("Learned")]
    assert told == [
        "Learned of connection points, access points, exit points: together.",
        "Learned of matchers: alone.",
    ]


def test_it_reports_when_no_size_is_enough() -> None:
    done = ran("--rate", "9000000", "--subscriptions", "1000", "--policy", str(CONFIGS / "autoscaler.yaml"))
    assert done.exit_code == 0, done.output
    assert "none will do" in done.stdout
    assert "the largest grid that is allowed, 1 x 16, would be" in done.stdout
    assert "Learned: nothing was measured yet" in done.stdout


def test_it_plans_copies_for_the_rate_and_partitions_for_memory_and_changes() -> None:
    def grid(rate: int, subscriptions: int, changes: int = 0) -> tuple[int, int]:
        done = ran("--rate", str(rate), "--subscriptions", str(subscriptions), "--changes", str(changes), "--json")
        found = json.loads(done.stdout)["matcher_grid"]
        return found["partitions"], found["copies"]

    assert grid(100, 100_000) == (1, 1)
    assert grid(100, 1_000_000) == (3, 1)
    partitions, copies = grid(300_000, 100_000)
    assert partitions == 1 < copies
    partitions, copies = grid(100, 100_000, 100_000)
    assert partitions > 1 == copies


def test_what_is_missing_or_broken_is_named(tmp_path: Path) -> None:
    assert "use --interest or --rate" in ran().output
    broken = tmp_path / "broken.json"
    broken.write_text('{"publications_per_second": 1}')
    done = ran("--interest", str(broken))
    assert "broken.json: interest summary" in str(done.exception)
    assert "cannot be read" in str(ran("--interest", str(tmp_path / "gone.json")).exception)


def test_each_layer_may_have_a_target_of_its_own() -> None:
    load = Load(20_000, 1_000_000, 2)
    half = CapacityModel().plan(load, {layer: 0.3 if layer == MATCHER else 0.6 for layer in LAYERS})
    whole = CapacityModel().plan(load, 0.6)
    assert (half[MATCHER].count or 0) > (whole[MATCHER].count or 0)
