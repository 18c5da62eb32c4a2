"""A process with guarded streams neither blocks nor fails, and accounts for every line."""

import contextlib
import os
import pty
import re
import subprocess
import sys

import pytest

from actors.broker.process import streams
from actors.tools.commands import failures
from tests.support.processes import end, full_pipe
from tests.support.waiting import WAIT_LIMIT_S

PRELUDE = f"import os, subprocess, sys\nfrom {streams.__name__} import *\nguard_streams()\n"
LINES = 30_000
"""Three times what the queue takes."""
FLOOD = f"import os\nfor n in range({LINES}): os.write(2, b'%099d\\n' % n)"
LOSS = re.compile(rb"lines lost on (\w+) since the start: (\d+) \((.*)\)")


@contextlib.contextmanager
def guarded(code, *, redirection="", **options):
    command = ["sh", "-c", f'exec "$@" {redirection}', "sh", sys.executable, "-c", PRELUDE + code]
    with subprocess.Popen(command, **{"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | options) as process:
        try:
            yield process
        finally:
            end(process)


def outcome(code, **options):
    with guarded(code, **options) as process:
        out, err = process.communicate(timeout=WAIT_LIMIT_S)
        return process.returncode, out, err


def test_working_streams_get_everything_in_order():
    code = "for n in range(2000): os.write(1 + n % 2, b'%d\\n' % n)\nprint('x' * 200_000, end='')\nsys.exit(3)"
    expected = b"".join(b"%d\n" % n for n in range(2000)) + b"x" * 200_000
    assert outcome(code, redirection="2>&1") == (3, expected, b"")


def test_a_slow_stdout_has_the_urls_when_stderr_reports_readiness(tmp_path):
    code = """
sys.modules[Relay.__module__].DRAIN_S, send = 600, Relay._send
Relay._send = lambda self, chunk: time.sleep(0.2 * (b"url" in chunk)) or send(self, chunk)
print_first(["url"])
print("ready", file=sys.stderr)
input()"""
    with (tmp_path / "out").open("wb") as out, guarded(code, stdout=out, stdin=subprocess.PIPE) as process:
        assert process.stderr.readline() == b"ready\n"
        assert (tmp_path / "out").read_text() == "url\n"


def test_a_final_traceback_is_written():
    code, _, err = outcome("raise KeyError('last words')")
    assert (code, err.splitlines()[-1]) == (1, b"KeyError: 'last words'")


@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize("flood", [FLOOD, f"subprocess.run([sys.executable, '-c', {FLOOD!r}])"], ids=["own", "child"])
def test_each_line_for_a_stalled_reader_arrives_whole_or_is_counted(flood, blocking):
    reading, writing = os.pipe()
    os.set_blocking(writing, blocking)
    code = f"{flood}\nprint('done', flush=True)\nsys.stdin.read()"
    with open(reading, "rb") as err, guarded(code, stderr=writing, stdin=subprocess.PIPE) as process:
        os.close(writing)
        assert process.stdout.readline() == b"done\n"
        numbers, lost = [], 0
        while len(numbers) + lost < LINES:
            if loss := LOSS.match(line := err.readline()):
                lost = int(loss[2])
            else:
                assert len(line) == 100
                numbers.append(int(line))
    assert len(numbers) + lost == LINES
    assert numbers == sorted(set(numbers))
    assert lost > LINES / 2


@pytest.mark.full
def test_a_stream_that_stays_blocked_does_not_prevent_the_exit():
    with full_pipe() as (_, blocked):
        code, _, err = outcome("print('one\\ntwo')\nsys.exit(3)", stdout=blocked)
        assert (code, LOSS.findall(err)) == (3, [(b"stdout", b"2", b"it was not read")])
        assert outcome("raise KeyError", stderr=blocked)[0] == 1


@pytest.mark.parametrize(
    ("redirection", "reason"),
    [("", b"Broken pipe"), (">&-", b"it is closed"), (">/dev/full", b"No space left on device")],
)
def test_the_log_counts_what_stdout_refuses(redirection, reason):
    reading, writing = os.pipe()
    os.close(reading)
    with open(writing, "wb") as broken:
        code, _, err = outcome("print('one\\ntwo')", stdout=broken, redirection=redirection)
    assert (code, LOSS.findall(err)[-1]) == (0, (b"stdout", b"2", reason))


def test_a_broken_stderr_gets_the_count_when_it_works_again(tmp_path):
    os.mkfifo(fifo := tmp_path / "log")
    first = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    code = "os.write(2, b'1\\n2\\n'); drain_streams(); print(flush=True); input(); os.write(2, b'3\\n'); input()"
    with fifo.open("wb") as writing:
        os.close(first)
        with guarded(code, stderr=writing, stdin=subprocess.PIPE, bufsize=0) as process:
            process.stdout.readline()
            with fifo.open("rb") as second:
                process.stdin.write(b"\n")
                assert second.readline() == b"3\n"
                assert LOSS.findall(second.readline()) == [(b"stderr", b"2", b"Broken pipe")]


def test_no_file_gets_the_number_of_a_closed_stream(tmp_path):
    code = f"file = open({str(tmp_path / 'data')!r}, 'w'); print('out'); sys.stderr.write('err\\n')\n"
    code += "subprocess.run('cat && echo out && echo err >&2', shell=True, check=True); sys.exit(file.fileno() <= 2)"
    assert outcome(code, redirection="<&- >&- 2>&-")[0] == 0
    assert (tmp_path / "data").read_text() == ""


def test_a_terminal_is_still_recognised():
    ours, theirs = pty.openpty()
    with open(ours, "rb", 0) as screen, open(theirs, "wb"):
        with guarded("os.write(2, b'%'); input()", stderr=theirs, stdin=subprocess.PIPE):
            assert screen.read(1) == b"%", "a progress bar appears without the end of a line"
        assert outcome("print(sys.stderr.isatty())", stderr=theirs)[1] == b"True\n"
    assert outcome("print(sys.stderr.isatty())")[1] == b"False\n"


def test_another_broken_pipe_of_a_server_is_a_failure():
    code = f"import click\nfrom {failures.__name__} import friendly\n"
    code += "with friendly(click.Context(click.Command('up'))): raise BrokenPipeError"
    status, _, err = outcome(code)
    assert (status, b"a pipe or socket has broken" in err) == (1, True)
