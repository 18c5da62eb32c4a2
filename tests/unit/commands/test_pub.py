"""`kittiwake pub` with publications given as arguments or typed at a terminal."""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import cluster.client
from actors.cli import main
from tests.support.clients.fake_broker import FakeBroker

AT_A_TERMINAL = """
import cluster.client
from actors.cli import main
from tests.support.clients.fake_broker import FakeBroker

broker = FakeBroker(reject=lambda attributes: print("taken", attributes, flush=True))
cluster.client.connect = broker.connect
main(["pub"])
"""


@pytest.fixture
def broker(monkeypatch: pytest.MonkeyPatch) -> FakeBroker:
    fake = FakeBroker()
    monkeypatch.setattr(cluster.client, "connect", fake.connect)
    return fake


def pub(*arguments: str, stdin: str = "") -> Result:
    return CliRunner().invoke(main, ["pub", *arguments], input=stdin, catch_exceptions=False)


def test_a_reading_as_an_argument(broker: FakeBroker) -> None:
    result = pub('{"no2": 45, "ort": "Köln"}', stdin='{"no2": 1}\n')
    assert (result.exit_code, result.stdout, result.stderr) == (0, "", "1 reading published\n")
    assert [attributes for _, _, attributes in broker.published] == [{"no2": 45, "ort": "Köln"}]
    result = pub('{"no2": 45}', "{no2: 46}", '{"no2": 47, "tags": ["a"]}')
    assert result.exit_code == 1
    assert broker.published[-1][2] == {"no2": 47, "tags.0": "a"}
    assert result.stderr.splitlines() == [
        "reading 2: not JSON: Expecting property name enclosed in double quotes at character 2",
        "2 readings published, 0 refused, 1 bad reading",
        """a reading is a JSON object in single quotes: kittiwake pub '{"station": "roof", "no2": 45}'""",
    ]


def test_a_file_as_an_argument(broker: FakeBroker, tmp_path: Path) -> None:
    path = tmp_path / "my readings.jsonl"
    path.write_text('{"no2": 45}\n')
    result = pub(str(path))
    assert result.exit_code == 1
    assert result.stderr.splitlines()[-1] == (
        f"{path} is a file or folder; its readings are published by: kittiwake replay '{path}'"
    )


@pytest.mark.full
def test_a_terminal_shows_what_to_type_and_the_outcome() -> None:
    """Ctrl-C leaves the counts on a line of their own."""
    terminal, end = os.openpty()
    command = [sys.executable, "-c", AT_A_TERMINAL]
    with subprocess.Popen(
        command, stdin=end, stdout=subprocess.PIPE, stderr=end, text=True, cwd=Path(__file__).parents[3]
    ) as process:
        os.close(end)
        shown = b""
        while b"ends it" not in shown:
            shown += os.read(terminal, 1000)
        assert shown.startswith(b'type readings, one a line, such as {"station": "roof", "no2": 45}; Ctrl-D ends it')
        os.write(terminal, b'{"no2": 45}\n')
        assert process.stdout is not None
        assert process.stdout.readline() == "taken {'no2': 45}\n"
        process.send_signal(signal.SIGINT)
        with contextlib.suppress(OSError):  # the other end is closed
            while more := os.read(terminal, 1000):
                shown += more
    os.close(terminal)
    assert shown.splitlines()[-2:] == [b"", b"1 reading published, 0 refused, 0 bad lines"]


@pytest.mark.full
def test_ctrl_c_at_a_terminal_gives_the_counts() -> None:
    terminal, stdin = os.openpty()
    root = Path(__file__).parents[3]
    command = [sys.executable, "-c", AT_A_TERMINAL]
    with subprocess.Popen(
        command, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, cwd=root
    ) as process:
        os.write(terminal, b'{"no2": 45}\n')
        assert process.stdout is not None
        assert process.stdout.readline() == "taken {'no2': 45}\n"
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=60)
    os.close(stdin)
    os.close(terminal)
    assert stderr == "1 reading published, 0 refused, 0 bad lines\n"
    assert process.returncode == 128 + signal.SIGINT
