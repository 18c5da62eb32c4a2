"""`kittiwake up`: output for scripts and for people, and the options that set where a cluster runs."""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

import actors.launch
import actors.services.sinks.supervisor
import actors.services.web.addresses
import actors.services.web.child
from actors.services.web.console.key import new_key
from actors.tools.commands import broker as module
from actors.tools.commands.broker import Incidents
from cluster.config import Config, load_config
from cluster.errors import KittiwakeError
from tests.support.clients.cli import LOST, STATUS, interrupt, kittiwake

PAGE = "http://127.0.0.1:7380/"
ENDPOINTS = ["kittiwake://127.0.0.1:7400", "kittiwake://127.0.0.1:7401"]


class Broker:
    """A fake cluster that stops after its first `status` reply."""

    def __init__(self, answer: Callable[[], dict[str, Any]] = lambda: LOST) -> None:
        self.endpoints = ENDPOINTS
        self.mqtt_addresses: list[str] = []
        self.local_ray = None
        self._answer = answer

    async def status(self) -> dict[str, Any]:
        answer = self._answer()
        interrupt()
        return answer

    async def ray_answers(self) -> bool:
        return True


class Launched:
    """A fake `launch`. configs: the configurations it was given. left: the number of clusters stopped."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.configs: list[Config] = []
        self.left = 0
        self.broker: Any = Broker()
        monkeypatch.setattr(actors.launch, "launch", self._launch)
        monkeypatch.setattr(
            actors.services.web.child,
            "web_child",
            lambda config, say: nullcontext(SimpleNamespace(url=PAGE, update=None)),
        )
        monkeypatch.setattr(
            actors.services.sinks.supervisor, "starting_sinks", lambda config, log: nullcontext(AsyncMock())
        )
        monkeypatch.setattr(actors.services.web.addresses, "ensure_key", lambda config: "KEY")
        monkeypatch.setattr(module, "WATCH_S", 0)
        monkeypatch.setattr(module, "in_container", lambda: False)

    @asynccontextmanager
    async def _launch(
        self, config: Config, *, fresh: bool, say: Callable[[str], None], awaited: list[str], prepare: object
    ) -> AsyncIterator[Broker]:
        self.configs.append(config)
        say("loading matcher 0")
        try:
            yield self.broker
        finally:
            self.left += 1


def untimed(log):
    return re.sub(r"(?m)^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z ", "", log)


@pytest.fixture
def launched(monkeypatch: pytest.MonkeyPatch, tmp_path) -> Launched:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))  # `up` would rewrite the run.json of the developer's own cluster
    return Launched(monkeypatch)


def test_it_prints_bare_addresses_for_scripts_and_sentences_for_people(launched: Launched) -> None:
    result = kittiwake("up")
    assert result.exit_code == 0
    assert result.stdout.splitlines() == ENDPOINTS
    assert untimed(result.stderr).splitlines() == [
        "WARNING kittiwake: loading matcher 0",
        "ready on kittiwake://127.0.0.1:7400,127.0.0.1:7401 after 0 s, data in ~/.local/state/kittiwake/local; "
        "Ctrl-C ends it",
        f"the map: {PAGE}  the console: {PAGE}cluster (its key: kittiwake web --print-key)",
        "open to all users of this machine; kittiwake user add closes it",
        "try, in another terminal:  kittiwake sub          everything, as it comes",
        "                           kittiwake replay demo  a made-up city, an hour a second",
        "WARNING kittiwake: lost matcher 0",
        "INFO kittiwake: down",
    ]
    assert launched.left == 1


def test_only_a_terminal_gets_the_key_of_the_console(launched: Launched, monkeypatch: pytest.MonkeyPatch) -> None:
    outer, inner = os.openpty()
    with open(outer, "rb"), open(inner, "w") as terminal, monkeypatch.context() as patch:
        patch.setattr("sys.stderr", terminal)
        assert actors.services.web.addresses.address_lines(Config(), PAGE)[0].endswith(f"{PAGE}cluster#KEY")


def test_a_command_prints_the_key_and_creates_none(tmp_path: Path) -> None:
    (path := tmp_path / "mine.yaml").write_text("data_directory: data\n")
    words = "web", "--print-key", "--config", str(path)
    missing = kittiwake(*words)
    assert (missing.exit_code, missing.stdout, "no console key" in missing.stderr) == (1, "", True)
    key = new_key(load_config(path))
    assert kittiwake(*words).stdout == f"{key}\n"
    assert kittiwake(*words, "--url", ENDPOINTS[0]).exit_code == 2


def test_a_start_keeps_the_key_and_a_command_replaces_it(tmp_path: Path) -> None:
    (path := tmp_path / "mine.yaml").write_text("data_directory: data\n")
    keys = []
    for _ in range(2):
        actors.services.web.addresses.address_lines(load_config(path), PAGE)
        keys.append(kittiwake("web", "--print-key", "--config", str(path)).stdout)
    keys += [kittiwake("web", option, "--config", str(path)).stdout for option in ("--new-key", "--print-key")]
    assert keys[0] == keys[1] != keys[2] == keys[3]


def test_the_hints_name_the_cluster_where_others_run(launched: Launched, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "running", lambda: ["one", "another"])
    assert f"  kittiwake sub --url {ENDPOINTS[0]}          everything" in kittiwake("up").stderr


def test_it_reports_who_may_log_in(launched: Launched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text("client_port: {host: 0.0.0.0, insecure: true}\ndata_directory: data\noutput: {path: output}\n")
    assert (
        "open to everybody who reaches 0.0.0.0; kittiwake user add closes it"
        in kittiwake("up", "--config", str(path)).stderr
    )
    monkeypatch.setattr(module, "in_container", lambda: True)
    inside = "outside this container, unless it uses the host's network; to open the ports, see kittiwake tls new HOST"
    assert inside not in kittiwake("up", "--config", str(path)).stderr
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "users.yaml").write_text("")
    said = kittiwake("up", "--directory", str(tmp_path / "data")).stderr
    assert inside in said
    assert "open to" not in said
    assert "  kittiwake sub --user NAME          everything" in said


def test_another_cluster_has_its_own_port_folder_and_name(launched: Launched, tmp_path: Path) -> None:
    assert kittiwake("up", "--port", "7500", "--directory", str(tmp_path / "City Air_2")).exit_code == 0
    (config,) = launched.configs
    assert (config.client_port.port, config.directory, config.name) == (7500, tmp_path / "City Air_2", "city-air-2")
    assert config.output.path == "output"


def test_the_command_line_goes_before_the_file_which_keeps_its_name(launched: Launched, tmp_path: Path) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text("name: mine\nclient_port: {port: 7600}\noutput: {path: there}\n")
    said = kittiwake("up", "--config", str(path), "--port", "7500", "--directory", str(tmp_path / "data")).stderr
    (config,) = launched.configs
    assert (config.name, config.client_port.port, config.directory) == ("mine", 7500, tmp_path / "data")
    assert "output:" not in said


def test_a_file_without_output_writes_none_and_up_shows_how_to_enable_it(launched: Launched, tmp_path: Path) -> None:
    path = tmp_path / "mine.yaml"
    path.write_text("name: mine\n")
    lines = kittiwake("up", "--config", str(path)).stderr.splitlines()
    assert launched.configs[0].output.path is None
    place = lines.index(f"what is matched is not kept for analyses; two more lines in {path} do that:")
    with path.open("a") as file:
        file.write("\n".join(lines[place + 1 : place + 3]))
    kittiwake("up", "--config", str(path))
    assert launched.configs[1].output.path == "output"


def test_it_does_not_start_empty_if_the_data_are_under_the_working_directory(
    launched: Launched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "work" / "data").mkdir(parents=True)
    (tmp_path / "work" / "data" / "coordinator.db").write_text("")
    (tmp_path / "mine.yaml").write_text("data_directory: data\n")
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("KITTIWAKE_CONFIG", "../mine.yaml")
    result = kittiwake("up")
    assert (result.exit_code, launched.configs) == (1, [])
    assert all(str(folder / "data") in result.stderr for folder in (tmp_path, tmp_path / "work"))


def test_it_stays_while_the_coordinator_does_not_answer(launched: Launched) -> None:
    answers = [KittiwakeError("no answer"), KittiwakeError("no answer")]

    class Silent(Broker):
        async def status(self) -> dict[str, Any]:
            if answers:
                raise answers.pop()
            return await super().status()

        async def ray_answers(self) -> bool:
            return not answers

    launched.broker = Silent()
    result = kittiwake("up")
    assert result.exit_code == 0
    said = [line.partition("kittiwake:")[2].strip() for line in result.stderr.splitlines()[6:]]
    # Each event is reported once.
    assert [line.partition(":")[0] for line in said] == [
        "no answer",
        "Ray's control service does not answer",
        "lost matcher 0",
        "down",
    ]


def test_each_death_of_the_coordinator_is_reported_once() -> None:
    incidents = Incidents()
    lives = [
        {"coordinator": {"pid": pid, "incarnation": life}} for pid, life in ((5, 1), (5, 1), (6, 2), (6, 2), (5, 3))
    ]
    told = "the coordinator died, and another process has taken over"
    assert [incidents.news(STATUS | life) for life in lives] == [[], [], [told], [], [told]]


def test_a_restarted_cluster_reports_what_it_resumes_with() -> None:
    rows = [("connection_point", 3), ("access_point", 0), ("matcher", 0), ("matcher", 0), ("exit_point", 0)]
    members = [
        {"layer": layer, "slot": slot, "state": "serving", "counters": {"valid_publications": valid}}
        for slot, (layer, valid) in enumerate(rows)
    ]
    back = {"replaced": ["matcher 0"], "phases_ms": {"start": 656}}
    document = {"members": members, "durable_sessions": 1, "recovered": 1, "recoveries": [back]}
    incidents = Incidents()
    assert incidents.news(document) == ["goes on: 2 matchers, 1 durable session, 3 retained messages"]
    assert incidents.news(document) == []
    # Both loss and recovery are reported, even if the recovery ended between two polls by `up`.
    told = ["lost matcher 0", "recovered matcher 0 in 656 ms"]
    assert incidents.news(document | {"recovered": 2, "recoveries": [back, back]}) == told
    assert incidents.news(document | {"recovered": 4, "recoveries": [back] * 4}) == [*told, *told]


@pytest.mark.parametrize(
    ("pid", "checks"), [(os.getpid(), module.CALM_WATCHES), (1 << 23, 1), (None, 1)], ids=["alive", "ended", "starting"]
)
def test_the_status_is_requested_at_the_first_check_after_a_process_has_ended(monkeypatch, pid, checks):
    slept = []

    async def sleep(seconds):
        slept.append(seconds)

    monkeypatch.setattr(module, "asyncio", SimpleNamespace(sleep=sleep))
    status = {"coordinator": {"pid": os.getpid()}, "members": [{"pid": pid}]}
    asyncio.run(module._pause(module._calm_pids(Config(), status)))
    assert len(slept) == checks
