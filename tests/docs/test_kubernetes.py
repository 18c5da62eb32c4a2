"""The manifests in configs/kubernetes fit their schemas, each other, and Kittiwake's own settings and commands."""

import re
import shlex
import shutil
import subprocess
import tomllib
from pathlib import Path

import click
import jsonschema
import kubernetes_validate
import pytest
import yaml

from actors.cli import main
from autoscaler.decision import Decision
from autoscaler.inputs.signals import NodeSignals
from autoscaler.nodes import Fleet, FleetNode, NodePlanner
from autoscaler.policy_file import load_policy
from cluster.config import load_config
from cluster.coordinator.machine import Coordinator
from tests.support.autoscaling import seen
from tests.support.manual import ROOT, page
from tests.support.outside import KUBERAY_CRD

FOLDER = ROOT / "configs" / "kubernetes"
CONTAINERFILE = ROOT / "configs" / "Containerfile"
KUBERNETES = "1.33"
FILES = yaml.safe_load((FOLDER / "kustomization.yaml").read_text())["resources"]
MANIFESTS = {one["kind"]: one for one in (yaml.safe_load((FOLDER / name).read_text()) for name in FILES)}
RAY = MANIFESTS["RayCluster"]["spec"]
(WORKERS,) = RAY["workerGroupSpecs"]
HEAD_POD, WORKER_POD = RAY["headGroupSpec"]["template"]["spec"], WORKERS["template"]["spec"]
(WORKER,) = WORKER_POD["containers"]
(JOB,) = MANIFESTS["Job"]["spec"]["template"]["spec"]["containers"]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
NAME = "kittiwake-" + PROJECT["project"]["version"].replace(".", "-")


@pytest.fixture
def config(tmp_path):
    for name, text in MANIFESTS["ConfigMap"]["data"].items():
        (tmp_path / name).write_text(text)
    return load_config(tmp_path / "cluster.yaml")


def test_every_manifest_is_applied():
    assert sorted([*FILES, "kustomization.yaml"]) == sorted(path.name for path in FOLDER.iterdir())


def test_the_manifests_and_pods_fit_the_schemas_of_kubernetes():
    pods = [{"apiVersion": "v1", "kind": "Pod", "spec": spec} for spec in (HEAD_POD, WORKER_POD)]
    for one in (*pods, *(one for kind, one in MANIFESTS.items() if kind != "RayCluster")):
        kubernetes_validate.validate(one, KUBERNETES, strict=True)
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(pods[0] | {"spec": HEAD_POD | {"volume": []}}, KUBERNETES, strict=True)


def closed(schema):
    """Return the schema with unknown keys forbidden. Kubernetes would drop or refuse them."""
    if not isinstance(schema, dict):
        return schema
    found = {key: closed(value) for key, value in schema.items()}
    if schema.get("type") == "object" and "properties" in schema:
        found.setdefault("additionalProperties", False)
    return found


@pytest.mark.skipif(
    KUBERAY_CRD is None, reason="set KITTIWAKE_KUBERAY_CRD to the path of KubeRay's ray.io_rayclusters.yaml"
)
def test_the_ray_cluster_fits_the_schema_of_kuberay():
    versions = yaml.load(Path(KUBERAY_CRD).read_text(), yaml.CSafeLoader)["spec"]["versions"]
    (schema,) = (closed(one["schema"]["openAPIV3Schema"]) for one in versions if one["name"] == "v1")
    validator = jsonschema.Draft4Validator(schema)
    validator.validate(MANIFESTS["RayCluster"])
    assert not validator.is_valid(MANIFESTS["RayCluster"] | {"spec": RAY | {"gcsFaultTolerance": {}}})


@pytest.mark.skipif(shutil.which("hadolint") is None, reason="install hadolint")
def test_the_containerfile_passes_hadolint():
    linted = subprocess.run(["hadolint", CONTAINERFILE], capture_output=True, text=True, check=False)
    assert (linted.returncode, linted.stdout) == (0, "")


def test_the_image_has_what_the_manifests_assume():
    text = CONTAINERFILE.read_text()
    copied = {word for line in re.findall(r"^COPY (?!--)(.*) \S+$", text, re.MULTILINE) for word in line.split()}
    wheel = PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]
    assert {
        path.partition("/")[0] for path in (*wheel["hooks"]["custom"]["packages"], *wheel["force-include"])
    } <= copied
    assert set(re.search(r'"\.\[(.*?)\]"', text)[1].split(",")) <= set(PROJECT["project"]["optional-dependencies"])
    pins = [one.partition(";")[0] for one in PROJECT["tool"]["uv"]["constraint-dependencies"]]
    assert f"ray=={RAY['rayVersion']}" in pins
    assert WORKER["image"] == JOB["image"] == f"registry.example/kittiwake:{PROJECT['project']['version']}"


def test_the_ports_and_files_of_the_configuration_exist_in_the_pods(config, tmp_path):
    ports = {one["name"]: one["containerPort"] for one in WORKER["ports"]}
    served = {one["port"]: ports[one["targetPort"]] for one in MANIFESTS["Service"]["spec"]["ports"]}
    assert served == {port: port for port in (config.client_port.port, config.mqtt.port)}
    assert ports[WORKER["readinessProbe"]["httpGet"]["port"]] == config.client_port.ready_port
    (sources,) = (one["projected"]["sources"] for one in WORKER_POD["volumes"] if one["name"] == "config")
    mounted = {item["path"] for one in sources if "secret" in one for item in one["secret"]["items"]}
    clients, lanes = config.client_port.tls, config.lanes.tls
    files = (clients.certificate, clients.key, lanes.ca, lanes.certificate, lanes.key, config.store.password_file)
    named = {str(Path(file).relative_to(tmp_path)) for file in files}
    assert mounted == named | set(re.findall(r"/etc/kittiwake/([\w.-]+)", config.store.url))


def test_the_policy_keeps_enough_ready_workers_for_the_disruption_budget(config):
    fewest = load_policy(config.autoscaler).layers.connection_point.min_replicas
    ready_with_head = min(fewest, WORKERS["minReplicas"]) + 1
    assert MANIFESTS["PodDisruptionBudget"]["spec"]["minAvailable"] == ready_with_head - 1


def test_every_name_but_that_of_the_service_contains_the_release():
    names = {kind: one["metadata"]["name"] for kind, one in MANIFESTS.items()}
    assert names == dict.fromkeys(MANIFESTS, NAME) | {"Service": "kittiwake", "Job": f"{NAME}-up"}
    assert f"http://{NAME}-head-svc:8265" in JOB["command"]
    assert {"configMap": {"name": NAME}} in WORKER_POD["volumes"][-1]["projected"]["sources"]
    text = page("how-to/kubernetes.md") + "".join((FOLDER / name).read_text() for name in FILES)
    assert set(re.findall(r"kittiwake(?:-\d+){3}", text)) == {NAME}


def test_a_worker_has_the_memory_and_the_files_for_its_limits(config):
    counted = config.durable.session_bytes + config.durable.total_bytes + config.valid.bytes + config.folding.bytes
    connection_points, overhead, idle_processes = 2, 3, 10 * 150e6
    limit = int(WORKER["resources"]["limits"]["memory"].removesuffix("Gi")) * 2**30
    assert connection_points * overhead * counted + idle_processes < limit
    (files,) = (int(one["value"]) for one in WORKER["env"] if one["name"] == "RAY_START_ULIMIT_OPEN_FILES")
    assert files > config.client_limits.connections + 1024


def test_every_pod_requests_ephemeral_storage():
    for container in (HEAD_POD["containers"][0], WORKER, JOB):
        assert "ephemeral-storage" in container["resources"]["requests"]


def test_no_two_pods_share_a_node():
    for pod in (HEAD_POD, WORKER_POD):
        (term,) = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert term["labelSelector"] == {"matchLabels": {"ray.io/cluster": NAME}}


def test_the_pods_have_the_settings_of_ray_env():
    def environment(pod):
        image = dict(re.findall(r"(RAY_\w+)=(\S+)", CONTAINERFILE.read_text()))
        own = {one["name"]: one.get("value") for one in pod["containers"][0].get("env", [])}
        return image | own | {"RAY_AUTH_MODE": RAY["authOptions"]["mode"]}

    wanted = dict(re.findall(r"^(\w+)=(\S+)", (ROOT / "configs" / "ray.env").read_text(), re.MULTILINE))
    only_head = {"RAY_health_check_failure_threshold"}
    only_workers = {"RAY_gcs_rpc_server_reconnect_timeout_s"}  # KubeRay replaces a head that gives up
    assert {key for key, _ in wanted.items() - environment(HEAD_POD).items()} == only_workers
    assert {key for key, _ in wanted.items() - environment(WORKER_POD).items()} == only_head


def test_the_autoscaler_wants_exactly_the_workers_that_kuberay_always_keeps(config):
    """Otherwise an idle cluster would drain a worker that KubeRay does not remove, or request another one."""
    capacity = int(int(WORKERS["rayStartParams"]["num-cpus"]) / config.ray.cpus_per_role + 1e-6)
    assert capacity > config.layers.slices  # the cluster can start on the first worker that joins
    coordinator = Coordinator(config, now_ms=0)
    coordinator.start()
    nodes = tuple(FleetNode(id=f"n{one}", name=f"n{one}", capacity=capacity) for one in range(WORKERS["minReplicas"]))
    fleet = Fleet(nodes, config.layers.slices + 2, coordinator.spares_on)
    planner = NodePlanner(reserve=True, window_s=0, settle_s=0)
    idle = seen(cores=12, nodes=(NodeSignals(host="n0", cores=4, busy=0),))
    planner.tick(0, idle, fleet, Decision(at_s=0, epoch=1), acting=True)
    assert [one.action for one in planner.decisions] == ["keep"]
    assert planner.placeable(fleet)


def test_the_page_names_every_secret():
    text = "".join((FOLDER / name).read_text() for name in FILES)
    secrets = set(re.findall(r"(?:secretName: |secretKeyRef: \{name: |secret:\s+name: )([\w-]+)", text))
    assert secrets == set(re.findall(r"kubectl create secret \w+ ([\w-]+)", page("how-to/kubernetes.md")))


@pytest.mark.parametrize("words", [JOB["args"], shlex.split(WORKER["lifecycle"]["preStop"]["exec"]["command"][-1])])
def test_the_commands_exist_with_their_options(words):
    program, name, *arguments = words
    assert program == "kittiwake"
    command = main.get_command(click.Context(main), name)
    options, unknown, _ = command.make_parser(click.Context(command)).parse_args(arguments)
    assert (options["config_path"], unknown) == ("/etc/kittiwake/cluster.yaml", [])


def test_the_secret_for_redis_has_no_final_newline(tmp_path):
    """The head's shell would drop it, but KubeRay's cleanup Job would not, and then leave the tables in Redis."""
    (command,) = re.findall(r"kubectl create secret generic kittiwake-redis .*", page("how-to/kubernetes.md"))
    (tmp_path / "redis.secret").write_text("a secret\n")
    script = f'kubectl() {{ printf "%s|" "$@"; }}; {command}'
    arguments = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert arguments.endswith("|--from-literal|password=a secret|")
