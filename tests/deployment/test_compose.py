"""Docker Compose accepts configs/compose.yaml, and the file's broker runs in the image that the file builds."""

import asyncio
import json
import os
import re
import subprocess
import tempfile
from pathlib import Path

import psycopg
import pytest
import yaml

from bench.common.servers import LOOPBACK, PostgresServer, find_program, unused_port
from cluster.config import load_config
from tests.deployment.image import Image
from tests.support.manual import ROOT, blocks, page
from tests.support.metrics.pipeline_dashboard import dashboard_rows
from tests.support.output.pipeline_oracle import eventually
from tests.support.outside import needs_programs
from tests.support.processes import end, listens_at, printed, tree
from tests.support.waiting import WAIT_LIMIT_S, wait_for

pytestmark = pytest.mark.slow

CONFIGS = ROOT / "configs"


def compose_config(passwords):
    """Run `docker compose config`, which needs no engine."""
    needs_programs("docker-compose")
    command = [find_program("docker-compose"), "--env-file", passwords, "config", "--format", "json"]
    environment = {"HOME": str(passwords.parent), "DOCKER_HOST": f"unix://{passwords.parent}/none"}
    return subprocess.run(command, cwd=CONFIGS, env=environment, capture_output=True, text=True)


@pytest.fixture
def passwords(tmp_path):
    subprocess.run(["sh", "-ec", blocks(page("how-to/compose.md"), "sh")[0]], cwd=tmp_path, check=True)
    return tmp_path / ".env"


@pytest.fixture
def project(passwords):
    done = compose_config(passwords)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_every_password_is_generated_and_none_has_a_default(project, passwords):
    lines = passwords.read_text().splitlines()
    variables = [pair for one in project["services"].values() for pair in one.get("environment", {}).items()]
    assert {value for name, value in variables if "PASSWORD" in name} == {line.partition("=")[2] for line in lines}
    for missing in lines:
        passwords.write_text("\n".join(line for line in lines if line != missing))
        done = compose_config(passwords)
        assert done.returncode
        assert missing.partition("=")[0] in done.stderr


def test_every_service_is_bound_to_loopback(project, tmp_path):
    (tmp_path / "broker.yaml").write_text(project["configs"]["broker"]["content"])
    config, services = load_config(tmp_path / "broker.yaml"), project["services"]
    assert set(services) == {"broker", "postgres", "prometheus", "grafana"}
    assert {config.client_port.host, config.web.host, config.metrics.host} == {LOOPBACK}
    assert f"--listen_addresses={LOOPBACK}" in services["postgres"]["command"]
    assert f"--web.listen-address={LOOPBACK}:9090" in services["prometheus"]["command"]
    assert services["grafana"]["environment"]["GF_SERVER_HTTP_ADDR"] == LOOPBACK


def test_the_mounted_files_exist_and_grafana_gets_their_variables(project):
    volumes = [one for service in project["services"].values() for one in service["volumes"]]
    mounts = {one["target"]: Path(one["source"]) for one in volumes if one["type"] == "bind"}
    assert all(path.exists() for path in mounts.values())
    environment = project["services"]["grafana"]["environment"]
    text = "".join(path.read_text() for path in (CONFIGS / "grafana" / "provisioning").rglob("*.yaml"))
    assert set(re.findall(r"KITTIWAKE_\w+", text)) == {name for name in environment if not name.startswith("GF_")}
    assert (mounts[environment["KITTIWAKE_DASHBOARDS"]] / "overview.json").is_file()


@pytest.fixture
def image(project):
    needs_programs("buildah", "debootstrap")
    if os.geteuid():
        pytest.skip("building the image needs root")
    build = project["services"]["broker"]["build"]
    with tempfile.TemporaryDirectory() as folder:  # pytest would keep several gigabytes in tmp_path
        built = Image(Path(folder))
        built.build(Path(build["context"]), build["dockerfile"], build["args"])
        yield built


@pytest.fixture
def database(project):
    """The address of a PostgreSQL that has run the file's script, and then asks for passwords."""
    needs_programs("postgres", "psql")
    with PostgresServer() as server:
        (server.directory / "pg_hba.conf").write_text("host all all samenet scram-sha-256\n")
        script = project["configs"]["database"]["content"] + "SELECT pg_reload_conf();"
        command = [find_program("psql"), "--set=ON_ERROR_STOP=1", server.url("postgres")]
        subprocess.run(command, input=script, env=project["services"]["postgres"]["environment"], text=True, check=True)
        yield "{}:{}".format(*server.address)


@pytest.mark.live
def test_the_broker_in_the_image_brings_a_reading_to_the_dashboard_and_stops(project, database, image, tmp_path):
    broker, grafana = project["services"]["broker"], project["services"]["grafana"]["environment"]
    address, user, password, name = (
        grafana[f"KITTIWAKE_POSTGRES_{one}"] for one in ("ADDRESS", "USER", "PASSWORD", "DATABASE")
    )
    assert address == f"{LOOPBACK}:{project['services']['postgres']['environment']['PGPORT']}"
    assert address in project["configs"]["broker"]["content"]
    settings = yaml.safe_load(project["configs"]["broker"]["content"].replace(address, database))
    for section in ("client_port", "mqtt", "metrics", "web"):
        settings.setdefault(section, {})["port"] = unused_port()
    path, log = tmp_path / "broker.yaml", tmp_path / "log"
    path.write_text(json.dumps(settings))
    path.chmod(0o444)
    variables = (f"--env={key}={value}" for key, value in broker["environment"].items())
    options = (f"--volume={path}:{broker['configs'][0]['target']}:ro", *variables)
    reader = f"postgresql://{user}:{password}@{database}/{name}"

    def run(*words):
        return printed(image.command(*words, options=options))

    assert run("id", "-u") == "1000\n"
    command = image.command(*broker["command"], options=options)
    with log.open("w") as out, subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=out, stderr=out) as process:
        try:
            wait_for(lambda: "Ctrl-C ends it" in log.read_text(), log.read_text)
            run("sh", "-c", blocks(page("how-to/compose.md"), "sh")[-1].removeprefix("docker compose exec broker "))
            asyncio.run(eventually(lambda: all(dashboard_rows(reader, "readings_1h", "no2", ["roof"]))))
            assert listens_at(tree(process.pid)) <= {LOOPBACK, "::1"}
            run("kittiwake", "status")
            run("kittiwake", "stop")
            assert process.wait(WAIT_LIMIT_S) == 0
        finally:
            end(process)
            print(log.read_text())
    with psycopg.connect(reader) as connection, pytest.raises(psycopg.errors.InsufficientPrivilege):
        connection.execute("DELETE FROM kittiwake_aggregates")
