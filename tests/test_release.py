"""`.ci/release` covers every simulator, prints its seeds, and fails if any of them fails."""

import re

from click.testing import CliRunner

from tests import release
from tests.support.manual import ROOT


def test_every_simulator_with_seeds_is_listed():
    programs = [*ROOT.glob("tests/sim/**/__main__.py"), ROOT / "tests/sim/replay.py"]
    modules = {str(path.relative_to(ROOT).with_suffix("")).replace("/", ".") for path in programs}
    assert {name.removesuffix(".__main__") for name in modules} <= {one.command for one in release.SIMULATORS}


def test_a_failing_range_is_printed_and_fails_the_run_without_stopping_it(monkeypatch, tmp_path):
    (tmp_path / "fake.py").write_text("import sys\nprint('ran', *sys.argv[1:])\nsys.exit('7' in sys.argv)\n")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(release, "SIMULATORS", [release.Simulator("fake", 5, 2)])
    result = CliRunner().invoke(release.main, ["seeds", "--first", "7"])
    assert result.exit_code == 1
    output = re.sub(r" in \d+ s:", ":", result.output)
    assert "FAILED: python -m fake --first 7 --seeds 2\n    ran --first 7 --seeds 2\n" in output
    assert "passed: python -m fake --first 11 --seeds 1\n" in output
    assert CliRunner().invoke(release.main, ["seeds", "--first", "8"]).exit_code == 0
