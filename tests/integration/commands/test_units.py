"""`kittiwake config show service --role`: the systemd units of a cluster on several machines."""

import re
import subprocess

import pytest
from click.testing import CliRunner

from actors.cli import main
from tests.support.outside import needs_programs


def run(*arguments):
    return CliRunner().invoke(main, ["config", *map(str, arguments)])


def machine_units(folder, address):
    """Save the three units under the names that they ask for, and return their lines by name."""
    settings = folder / "machines.yaml"
    settings.write_text(run("show", "machines").stdout.replace("head.city.example:6379", address))
    units = {}
    for role in ("head", "node", "up"):
        text = run("show", "service", "--role", role, "--config", settings).stdout
        name = re.match(r"# Save as /etc/systemd/system/(\S+\.service)", text)[1]
        (folder / name).write_text(text)
        units[name.removesuffix(".service")] = text.splitlines()
    return units


@pytest.mark.parametrize(("port", "suffix"), [(6379, ""), (6380, "-6380")])
def test_the_units_of_several_machines_have_rays_variables_and_name_each_other(tmp_path, port, suffix):
    units = machine_units(tmp_path, f"head:{port}")
    assert list(units) == [f"kittiwake-{role}{suffix}" for role in ("head", "node", "up")]
    variables = {f"Environment={line}" for line in run("show", "ray").stdout.splitlines() if line.startswith("RAY_")}
    assert "Environment=RAY_ROTATION_BACKUP_COUNT=1" in variables
    assert all({*variables, "StartLimitIntervalSec=0"} <= set(lines) for lines in units.values())
    head, node, up = ({word for line in lines for word in line.split()} for lines in units.values())
    assert {f"--port={port}", "--num-cpus=0", f"%S/kittiwake-head{suffix}"} <= head
    assert {f"--address=head:{port}", f"Wants=kittiwake-up{suffix}.service"} <= node
    assert (f"PartOf=kittiwake-node{suffix}.service" in up, "--detach" in up) == (True, False)


def test_systemd_accepts_the_units_of_several_machines(tmp_path):
    needs_programs("systemd-analyze")
    (folder := tmp_path / "100 % mine").mkdir()
    paths = [folder / f"{name}.service" for name in machine_units(folder, "head:6379")]
    done = subprocess.run(["systemd-analyze", "verify", *paths], capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("text", ["ray: {address: 'head:6379'}", "store: {url: 'postgresql://db'}", "{}"])
def test_a_role_needs_the_store_and_the_address_of_the_head(tmp_path, text):
    (settings := tmp_path / "broker.yaml").write_text(text + "\n" * 2 + "lanes: {insecure: true}" * (text != "{}"))
    done = run("show", "service", "--role", "node", "--config", settings)
    assert (done.exit_code, done.stdout, "HOST:PORT of Ray's head" in done.stderr) == (1, "", True)
    assert run("show", "edge-service", "--role", "node", "--config", settings).exit_code == 2
