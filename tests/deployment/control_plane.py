"""A real Kubernetes control plane on loopback, with a stand-in for KubeRay's operator and the kubelets.

The API server, the scheduler, and the controllers of Jobs, disruption budgets and endpoints are real. No container
runs: nodes and pods are only objects, whose status the stand-in writes.
"""

import contextlib
import itertools
import json
import os
import secrets
import subprocess
from pathlib import Path

from bench.common.servers import LOOPBACK, find_program, serving, unused_port
from tests.support.outside import KUBERAY_CRD
from tests.support.processes import printed
from tests.support.waiting import WAIT_LIMIT_S, wait_for

ANY_RAY_CLUSTER = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: rayclusters.ray.io}
spec:
  group: ray.io
  scope: Namespaced
  names: {kind: RayCluster, plural: rayclusters}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
"""
"""Used without KubeRay's own definition. The pod templates are still validated, when pods are made from them."""


class Kubernetes:
    def __init__(self, kubeconfig: Path) -> None:
        path = os.pathsep.join([str(Path(find_program("kubectl")).parent), *os.get_exec_path()])
        self._environment = {"PATH": path, "HOME": str(kubeconfig.parent), "KUBECONFIG": str(kubeconfig)}
        self._numbers = itertools.count(1)

    def attempt(self, script, **options):
        options |= {"env": self._environment, "timeout": WAIT_LIMIT_S}
        return subprocess.run(["bash", "-euc", script], capture_output=True, text=True, **options)

    def run(self, script, **options):
        done = self.attempt(script, **options)
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def get(self, query):
        """Return the objects that `kubectl get` lists, by name."""
        return {one["metadata"]["name"]: one for one in json.loads(self.run(f"kubectl get -o json {query}"))["items"]}

    def create(self, kind, name, labels, **parts):
        document = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": labels}, **parts}
        self.run("kubectl create --validate=strict -f -", input=json.dumps(document))

    def patch_status(self, name, **status):
        self.run(f"kubectl patch {name} --subresource status --type merge -p '{json.dumps({'status': status})}'")

    def add_nodes(self, count, cores, memory):
        for number in itertools.islice(self._numbers, count):
            capacity = {"cpu": cores, "memory": memory, "ephemeral-storage": "20Gi", "pods": "110"}
            name, status = f"node-{number}", {"capacity": capacity}
            self.create("Node", name, {"kubernetes.io/hostname": name}, status=status)

    def workers(self, cluster):
        return set(self.get(f"pods -l ray.io/cluster={cluster},ray.io/node-type=worker"))

    def endpoints(self):
        """Return the pods to which the Service sends clients."""
        slices = self.get("endpointslices -l kubernetes.io/service-name=kittiwake").values()
        listed = [one for part in slices if part["ports"] for one in part["endpoints"] or ()]
        return {one["targetRef"]["name"] for one in listed if one["conditions"]["ready"]}

    def evict(self, pod):
        """Evict a pod as `kubectl drain` does, and return whether the disruption budget allows it."""
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        done = self.attempt(f"kubectl create --raw /api/v1/namespaces/default/pods/{pod}/eviction -f -", input=eviction)
        assert done.returncode == 0 or "disruption budget" in done.stderr, done.stderr
        return done.returncode == 0

    def reconcile(self):
        """Start new RayClusters, end the pods of deleted ones, and run new Jobs."""
        clusters = self.get("rayclusters")
        self.run(f"kubectl delete pods --force -l 'ray.io/cluster,ray.io/cluster notin ({','.join(clusters)})'")
        for name, cluster in clusters.items():
            if "status" not in cluster:
                self._start_cluster(name, cluster["spec"])
        for job in self.get("jobs").values():
            if not job["status"].get("succeeded"):
                self._run_job(job, clusters)

    def _start_cluster(self, name, spec):
        (workers,) = spec["workerGroupSpecs"]
        for kind, group in [("head", spec["headGroupSpec"]), *[("worker", workers)] * workers["replicas"]]:
            number = next(self._numbers)
            pod, address = f"{name}-{kind}-{number}", f"192.0.2.{number}"
            labels = {"cluster": name, "node-type": kind, "group": group.get("groupName", "headgroup")}
            self.create("Pod", pod, {f"ray.io/{key}": labels[key] for key in labels}, spec=group["template"]["spec"])
            self.run(f"kubectl wait --timeout {WAIT_LIMIT_S}s --for condition=PodScheduled pod/{pod}")
            self._set_ready(pod, kind == "head", phase="Running", podIP=address, podIPs=[{"ip": address}])
        ready = {"type": "HeadPodReady", "status": "True", "reason": "Ready", "message": ""}
        conditions = [ready | {"lastTransitionTime": "2026-01-01T00:00:00Z"}]
        self.patch_status(f"raycluster/{name}", availableWorkerReplicas=workers["replicas"], conditions=conditions)

    def _run_job(self, job, clusters):
        """Act as `kittiwake up`: the workers of the Job's Ray cluster become ready, and no others."""
        query = f"pods -l controller-uid={job['metadata']['uid']} --field-selector spec.nodeName!="
        wait_for(lambda: self.get(query), "the Job has no scheduled pod")
        (container,) = job["spec"]["template"]["spec"]["containers"]
        assert len(clusters) == 1 or "--replace" in container["args"]
        for name in clusters:
            for pod in self.workers(name):
                self._set_ready(pod, f"http://{name}-head-svc:8265" in container["command"])
        (pod,) = self.get(query)
        self.patch_status(f"pod/{pod}", phase="Succeeded")
        self.run(f"kubectl wait --timeout {WAIT_LIMIT_S}s --for condition=complete job/{job['metadata']['name']}")

    def _set_ready(self, pod, is_ready, **status):
        self.patch_status(f"pod/{pod}", conditions=[{"type": "Ready", "status": str(is_ready)}], **status)


@contextlib.contextmanager
def control_plane(folder: Path):
    """Start the servers, with the security level `restricted` in the default namespace."""
    etcd, peer, api = unused_port(), unused_port(), unused_port()
    token, key, kubeconfig = secrets.token_hex(), folder / "accounts.key", folder / "kubeconfig"
    (folder / "tokens.csv").write_text(f"{token},tests,tests,system:masters\n")
    printed(["openssl", "genrsa", "-out", str(key), "2048"])
    with contextlib.ExitStack() as stack:

        def start(program, port, **flags):
            words = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
            stack.enter_context(serving([find_program(program), *words], (LOOPBACK, port), cwd=folder))

        def start_component(program, port, **flags):
            start(program, port, bind_address=LOOPBACK, secure_port=port, **flags)

        url = f"http://{LOOPBACK}:{etcd}"
        urls = {"listen_client_urls": url, "advertise_client_urls": url}
        start("etcd", etcd, listen_peer_urls=f"http://{LOOPBACK}:{peer}", unsafe_no_fsync=True, **urls)
        start_component(
            "kube-apiserver",
            api,
            etcd_servers=url,
            advertise_address=LOOPBACK,
            endpoint_reconciler_type="none",
            cert_dir=folder,
            token_auth_file="tokens.csv",
            authorization_mode="RBAC",
            service_account_issuer="tests",
            service_account_key_file=key,
            service_account_signing_key_file=key,
            service_cluster_ip_range="198.51.100.0/24",
            disable_admission_plugins="TaintNodesByCondition,ServiceAccount",
        )
        wait_for((folder / "apiserver.key").exists, "the API server has written no certificate")
        kubernetes = Kubernetes(kubeconfig)
        kubernetes.run(f"""
            kubectl config set-cluster tests --server https://{LOOPBACK}:{api} --certificate-authority ~/apiserver.crt
            kubectl config set-credentials tests --token {token}
            kubectl config set-context tests --cluster tests --user tests
            kubectl config use-context tests
            until kubectl get --raw /readyz && kubectl get namespace default; do sleep 0.2; done
            kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
        """)
        client = {"kubeconfig": kubeconfig, "leader_elect": False}
        start_component("kube-scheduler", unused_port(), **client)
        start_component("kube-controller-manager", unused_port(), controllers="disruption,job,endpointslice", **client)
        kubernetes.run("kubectl create -f -", input=Path(KUBERAY_CRD).read_text() if KUBERAY_CRD else ANY_RAY_CLUSTER)
        kubernetes.run("until kubectl get rayclusters; do sleep 0.2; done")
        yield kubernetes
