"""The commands of docs/how-to/kubernetes.md, against a real API server and scheduler."""

import re
import subprocess

import pytest
import yaml

from tests.deployment.control_plane import control_plane
from tests.support.manual import ROOT, page
from tests.support.outside import needs_programs
from tests.support.waiting import wait_for

pytestmark = pytest.mark.slow

FOLDER = "configs/kubernetes"
GUIDE = page("how-to/kubernetes.md")
NAME = yaml.safe_load((ROOT / FOLDER / "ray-cluster.yaml").read_text())["metadata"]["name"]


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    needs_programs("etcd", "kube-apiserver", "kube-scheduler", "kube-controller-manager", "kubectl", "openssl")
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as running:
        yield running


@pytest.fixture
def kubernetes(servers):
    add_documented_nodes(servers)
    yield servers
    servers.run("kubectl delete --all --force jobs,rayclusters,pdb,configmaps,services,endpointslices,pods,nodes")


def add_documented_nodes(kubernetes):
    cores, memory = re.search(r"four Kubernetes nodes with (\S+) free cores and (\S+) GiB each", GUIDE).groups()
    kubernetes.add_nodes(4, cores, f"{memory}Gi")


def follow(kubernetes, heading, variables="", check=lambda: None):
    """Run the commands of a section, except those that need a container or the user's files."""
    section = GUIDE.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    for line in map(str.strip, "".join(re.findall(r"```sh\n(.*?) *```", section, re.DOTALL)).splitlines()):
        if assigned := re.match(r"(\w+)=", line):
            variables += kubernetes.run(f'{variables}{line}; test -n "${assigned[1]}"; declare -p {assigned[1]}')
        elif not line.startswith(("podman", "kubectl create secret", "kubectl exec")):
            kubernetes.run(variables + line, cwd=ROOT)
            kubernetes.reconcile()
            check()


def assert_served_by(kubernetes, cluster):
    workers = kubernetes.workers(cluster)
    assert len(workers) == 3
    wait_for(lambda: kubernetes.endpoints() == workers, f"the Service does not lead to {workers}")


def test_a_misspelt_field_is_refused(kubernetes):
    misspelt = (ROOT / FOLDER / "job.yaml").read_text().replace("backoffLimit", "backofLimit")
    assert 'unknown field "spec.backofLimit"' in kubernetes.attempt("kubectl apply -f -", input=misspelt).stderr


def test_every_pod_gets_its_own_node_and_a_restart_keeps_the_number_of_workers(kubernetes):
    kubernetes.add_nodes(1, "64", "256Gi")  # the scheduler would prefer it for all pods
    follow(kubernetes, "Install")
    assert len({pod["spec"]["nodeName"] for pod in kubernetes.get("pods -l ray.io/cluster").values()}) == 4
    assert_served_by(kubernetes, NAME)

    grow = '[{"op": "replace", "path": "/spec/workerGroupSpecs/0/replicas", "value": 6}]'
    kubernetes.run(f"kubectl patch raycluster {NAME} --type json -p '{grow}'")
    follow(kubernetes, "Change the configuration", f"name={NAME}\n")
    assert kubernetes.get("rayclusters")[NAME]["spec"]["workerGroupSpecs"][0]["replicas"] == 6
    assert len(kubernetes.get("pods -l job-name")) == 2


@pytest.mark.parametrize("first", ["head", "worker"])
def test_only_one_pod_is_evicted_at_a_time(kubernetes, first):
    follow(kubernetes, "Install")
    wait_for(lambda: kubernetes.get("pdb")[NAME]["status"]["currentHealthy"] == 4, "the budget does not count all pods")
    pods = sorted(kubernetes.get("pods -l ray.io/cluster"), key=lambda pod: first not in pod)
    assert [kubernetes.evict(pod) for pod in pods] == [True, False, False, False]


def manifests_of(commit, folder):
    archive = subprocess.run(["git", "archive", f"{commit}:{FOLDER}"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        pytest.skip(f"clone the whole history, which has {commit}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


@pytest.mark.parametrize("commit", ["ee18fc1b", None], ids=["released", "current"])
def test_an_upgrade_keeps_the_address_and_moves_the_clients_only_with_the_job(kubernetes, tmp_path, commit):
    def address():
        service = kubernetes.get("services")["kittiwake"]
        return service["metadata"]["uid"], *map(service["spec"].get, ("clusterIP", "ports", "healthCheckNodePort"))

    def check():
        assert address() == before
        serving = NAME if f"{NAME}-up" in kubernetes.get("jobs") else old
        assert_served_by(kubernetes, serving)
        # The endpoints could still be those of the previous selector.
        selector = ",".join(map("=".join, kubernetes.get("services")["kittiwake"]["spec"]["selector"].items()))
        assert kubernetes.workers(serving) <= set(kubernetes.get(f"pods -l {selector}"))

    if commit:
        manifests_of(commit, tmp_path)
    else:
        for path in (ROOT / FOLDER).iterdir():
            (tmp_path / path.name).write_text(path.read_text().replace(NAME, "kittiwake-earlier"))
    kubernetes.run("kubectl apply -k .", cwd=tmp_path)
    kubernetes.reconcile()
    (old,), before = kubernetes.get("rayclusters"), address()

    add_documented_nodes(kubernetes)
    follow(kubernetes, "Upgrade", f"old={old}\n", check)
    assert set(kubernetes.get("rayclusters,configmaps,pdb,jobs")) == {NAME, f"{NAME}-up"}
    kubernetes.run(f"kubectl diff -k {FOLDER}", cwd=ROOT)  # the steps have applied every manifest
