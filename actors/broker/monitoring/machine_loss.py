"""Decides whether the cluster would survive the loss of any one machine, without losing data or staying down.

The decision is a pure function of the configuration and the status document. Under Kubernetes, the status names
pods, several of which may be on one machine.
"""

from collections import Counter
from collections.abc import Iterator, Mapping

from cluster.config import Config
from cluster.config.machines import processes_fitting
from cluster.messages import CONNECTION_POINT
from cluster.messages.documents import ClusterStatus


def loss_risks(config: Config, status: ClusterStatus) -> dict[str, str]:
    """Return why losing a machine would be harmful now, as messages by a stable key. Empty if any one may be lost."""
    if config.ray.address is None:
        return {"one_machine": "the cluster runs on one machine: set ray.address and store.url to use several"}
    return dict([*_data_risks(config, status), *_service_risks(config, status), *_ray_risks(config, status)])


def _machine(status: ClusterStatus, address: str | None) -> str | None:
    """Return what identifies the machine of a process with this address."""
    machines: Mapping[str | None, str] = (status.get("environment", {}).get("ray") or {}).get("machines", {})
    return machines.get(address, address)


def _data_risks(config: Config, status: ClusterStatus) -> Iterator[tuple[str, str]]:
    if config.store.url is None:
        cut_off = "a machine that is cut off keeps acknowledging messages that new subscribers miss"
        yield "no_store", f"the state is in files, which are lost with their disk, and {cut_off}: set store.url"
    if config.output.path is not None and not config.output.is_remote:
        yield "local_output", "output.path is a local folder, which is lost with its machine: use an s3:// URI"
    if config.store.url is None:
        return
    store = status.get("environment", {}).get("store") or {"error": "not queried yet"}
    if "error" in store:
        yield "store_unknown", f"the store's settings are unknown: {store['error']}"
        return
    if store["fsync"] != "on":
        yield "fsync", "PostgreSQL runs with fsync off, so a crash of its machine loses commits"
    if store["synchronous_commit"] in ("off", "local"):
        yield "synchronous_commit", f"PostgreSQL's synchronous_commit is {store['synchronous_commit']}: set it to on"
    if not store["synchronous_standby_names"]:
        yield (
            "no_synchronous_standby",
            "the PostgreSQL primary has no synchronous standby, so its loss loses commits, unless a managed service "
            "replicates its disk: set synchronous_standby_names",
        )


def _service_risks(config: Config, status: ClusterStatus) -> Iterator[tuple[str, str]]:
    if status["state"] != "serving":
        yield "not_serving", f"the cluster is {status['state']}"
    coordinator = status.get("coordinator", {})
    standby, active = (_machine(status, coordinator.get(key)) for key in ("standby_host", "host"))
    if config.store.url is not None and standby in (None, active):
        yield "no_standby", "no standby coordinator is ready on another machine"
    hosts = {row["host"] for row in status["members"] if row["layer"] == CONNECTION_POINT and row.get("host")}
    if len({_machine(status, host) for host in hosts}) == 1:
        place = min(hosts) if len(hosts) == 1 else f"the machine of {min(hosts)}"
        yield "connection_points", f"all connection points are on {place}: run two or more, on several machines"
    if status.get("environment", {}).get("connection_points_min") == 1:
        yield "policy", "the scaling policy allows a single connection point: set its min_replicas to 2 or more"


def _ray_risks(config: Config, status: ClusterStatus) -> Iterator[tuple[str, str]]:
    if config.store.url is None:
        return
    ray = status.get("environment", {}).get("ray") or {"error": "not queried yet"}
    if "error" in ray:
        yield "ray_unknown", f"Ray's head does not report its nodes, so no process can be replaced: {ray['error']}"
        return
    if ray["has_redis"] is None:
        yield "ray_unknown", "it is not known yet where Ray's head keeps its tables"
    elif not ray["has_redis"] and not ray.get("has_embedded_store"):
        advice = (
            "use the unit of `kittiwake config show service --role head` with Ray 2.57 or later, or RAY_REDIS_ADDRESS"
        )
        yield "no_redis", f"Ray's head keeps its tables in memory: {advice}"
    hosts = {row.get("host") for row in status["members"]}
    hosts |= {row["address"] for row in status.get("machines", []) if row["coordinator"]}
    if ray["head"] is not None and ray["head"] in hosts:
        yield "busy_head", f"Ray's head {ray['head']} runs cluster processes: start it with --num-cpus=0"
    elif ray["head"] is not None and _machine(status, ray["head"]) in {_machine(status, host) for host in hosts}:
        advice = "give the pods an anti-affinity"
        yield "shared_head", f"Ray's head {ray['head']} shares its machine with a worker: {advice}"
    if "machines" in ray and (unknown := set(filter(None, hosts)) - ray["machines"].keys()):
        yield "ray_unknown", f"it is not known yet on which machine the pod {min(unknown)} runs"
    capacities: Counter[str | None] = Counter()
    for row in status.get("machines", []):  # a rebooted machine is listed once for each of its Ray nodes
        if row["state"] == "up":
            capacities[_machine(status, row["address"])] += processes_fitting(row["cpus"], config.ray.cpus_per_role)
    needed = len(status["members"]) + 1  # and the coordinator
    left = sum(capacities.values()) - max(capacities.values(), default=0)
    if left < needed:
        yield "capacity", f"without the largest machine, Ray has CPUs for {left} of {needed} processes: add a machine"
