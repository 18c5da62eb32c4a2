"""The decision whether any one machine may be lost, and its lines in `kittiwake status`."""

import copy
import os
from concurrent.futures import Future
from unittest.mock import MagicMock

import pytest

from actors.broker.monitoring.machine_loss import loss_risks
from actors.broker.startup import ray_facts
from actors.tools.commands.status import loss_lines, machine_lines
from cluster.config import Config, config_from
from cluster.errors import ConfigError
from cluster.output.folders import boot_id

SETTINGS = {
    "ray": {"address": "auto", "cpus_per_role": 0.5},
    "store": {"url": "postgresql://db/city"},
    "lanes": {"insecure": True},
    "output": {"path": "s3://city/matched"},
}
STATUS = {
    "state": "serving",
    "coordinator": {"host": "a", "standby_host": "b", "standby_hosts": ["b"]},
    "members": [
        {"layer": "connection_point", "host": "a"},
        {"layer": "connection_point", "host": "b"},
        {"layer": "matcher", "host": "c"},
    ],
    "machines": [
        {"address": name, "state": "up", "coordinator": name == "a", "slices": ["exit_point 0"]}
        | {"spares": 0, "spares_wanted": 1, "cpus": 4 if name == "a" else 1}
        for name in "abc"
    ],
    "environment": {
        "store": {"fsync": "on", "synchronous_commit": "on", "synchronous_standby_names": "ANY 1 (*)"},
        "ray": {"head": "head", "has_redis": True, "cpus": {"head": 0, "a": 4, "b": 1, "c": 1}},
        "connection_points_min": 2,
    },
}


def test_a_sound_cluster_may_lose_any_machine():
    assert loss_lines(config_from(SETTINGS), STATUS) == ["any one machine may be lost now"]
    rows = "\n".join(machine_lines(STATUS)).split("\n")
    assert rows[3].split(maxsplit=5) == ["b", "up", "0", "of", "1", "standby coordinator, exit point 0"]


def test_several_machines_without_a_store_get_a_warning_that_names_the_loss():
    verdict, warning = loss_lines(config_from(SETTINGS | {"store": {}}), STATUS)
    assert verdict.startswith("NOT SAFE")
    assert warning.endswith("keeps acknowledging messages that new subscribers miss: set store.url")


@pytest.mark.parametrize(
    ("path", "value", "risk"),
    [
        ("settings.store.url", None, "no_store"),
        ("settings.output.path", "output", "local_output"),
        ("settings.output.path", "file:///data", "local_output"),
        ("status.environment.store.fsync", "off", "fsync"),
        ("status.environment.store.synchronous_commit", "local", "synchronous_commit"),
        ("status.environment.store.synchronous_standby_names", "", "no_synchronous_standby"),
        ("status.environment.store", {"error": "unreachable"}, "store_unknown"),
        ("status.state", "recovering", "not_serving"),
        ("status.coordinator.standby_host", None, "no_standby"),
        ("status.coordinator.standby_host", "a", "no_standby"),
        ("status.members.1.host", "a", "connection_points"),
        ("status.environment.connection_points_min", 1, "policy"),
        ("status.environment.ray.has_redis", False, "no_redis"),
        ("status.environment.ray.has_redis", None, "ray_unknown"),
        ("status.environment.ray", {"error": "no response"}, "ray_unknown"),
        ("status.members.2.host", "head", "busy_head"),
        ("status.environment.ray.machines", {"head": "1", "a": "2", "b": "3", "c": "1"}, "shared_head"),
        ("status.environment.ray.machines", {"head": "1", "a": "2", "b": "3"}, "ray_unknown"),
        ("status.machines.2.cpus", 0.9, "capacity"),
        ("status.machines.2.state", "draining", "capacity"),
    ],
)
def test_each_weakness_is_reported_alone(path, value, risk):
    place = given = copy.deepcopy({"settings": SETTINGS, "status": STATUS})
    *parents, last = path.split(".")
    for key in parents:
        place = place[int(key) if key.isdigit() else key]
    place[last] = value
    assert list(loss_risks(config_from(given["settings"]), given["status"])) == [risk]


def test_the_former_ray_node_of_a_rebooted_machine_does_not_count():
    former = STATUS["machines"][2] | {"state": "silent"}
    assert loss_risks(config_from(SETTINGS), STATUS | {"machines": [*STATUS["machines"], former]}) == {}


@pytest.mark.parametrize(
    ("boot_ids", "risks"), [("1234", []), ("1223", ["no_standby", "connection_points", "capacity"])]
)
def test_pods_count_by_their_machines(boot_ids, risks):
    status = copy.deepcopy(STATUS)
    status["environment"]["ray"]["machines"] = dict(zip(["head", *"abc"], boot_ids, strict=True))
    assert list(loss_risks(config_from(SETTINGS), status)) == risks


@pytest.mark.parametrize("is_pod", [False, True])
def test_only_pods_are_asked_for_their_machines_and_only_once(is_pod, monkeypatch):
    ray, probes = MagicMock(), []
    ray.nodes.return_value = [
        {"NodeID": name, "Alive": True, "NodeManagerAddress": name, "Resources": resources}
        for name, resources in (("head", {ray_facts.HEAD: 1}), ("a", {"CPU": 4}), ("lost", {"CPU": 4}))
    ]

    def start(probe):
        probes.append(Future())
        if len(probes) < 3:  # the lost pod never answers
            probes[-1].set_result(probe())
        return MagicMock(remote=lambda: MagicMock(future=lambda: probes[-1]))

    ray.remote.return_value = start
    monkeypatch.setattr(ray_facts, "PROBE_S", 0)
    monkeypatch.setattr(ray_facts, "_ray", lambda: ray)
    monkeypatch.setattr(os, "environ", {"KUBERNETES_SERVICE_HOST": "unused"} if is_pod else {})
    reader = ray_facts.RayFacts()
    facts = reader.read()
    assert (reader.read(), facts["has_redis"], len(probes)) == (facts, False, 3 if is_pod else 1)
    assert facts.get("machines") == ({"head": boot_id(), "a": boot_id()} if is_pod else None)


@pytest.mark.parametrize(
    ("variables", "kept", "risks"),
    [
        ({"RAY_gcs_storage": "rocksdb"}, (False, True), []),
        ({"RAY_REDIS_ADDRESS": "redis:6379"}, (True, False), []),
        ({"RAY_gcs_storage": "memory"}, (False, False), ["no_redis"]),
    ],
)
def test_the_head_may_keep_its_tables_in_redis_or_in_the_embedded_store(variables, kept, risks, monkeypatch):
    ray, answer = MagicMock(), Future()
    head = {"NodeID": "head", "Alive": True, "NodeManagerAddress": "head", "Resources": {ray_facts.HEAD: 1}}
    ray.nodes.return_value = [head]
    ray.remote.return_value = lambda probe: (
        answer.set_result(probe()) or MagicMock(remote=lambda: MagicMock(future=lambda: answer))
    )
    monkeypatch.setattr(ray_facts, "_ray", lambda: ray)
    monkeypatch.setattr(os, "environ", variables)
    status = copy.deepcopy(STATUS)
    facts = status["environment"]["ray"] = ray_facts.RayFacts().read()
    assert (facts["has_redis"], facts["has_embedded_store"]) == kept
    assert list(loss_risks(config_from(SETTINGS), status)) == risks


def test_a_single_machine_may_not_be_lost():
    assert list(loss_risks(Config(), {})) == ["one_machine"]


def test_several_machines_need_encrypted_lanes_with_or_without_a_store():
    with pytest.raises(ConfigError, match=r"lanes\.tls: .* lanes\.insecure: true"):
        config_from({"ray": {"address": "auto"}})
    with pytest.raises(ConfigError, match=r"lanes\.tls: .* lanes\.insecure: true"):
        config_from(SETTINGS | {"lanes": {}})
    config_from(SETTINGS | {"lanes": {}, "ray": {"address": "auto", "lane_host": "127.0.0.1"}})
    config_from(SETTINGS | {"lanes": {}, "ray": {}})
