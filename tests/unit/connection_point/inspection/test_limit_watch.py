"""A limit gives a warning before it is reached, and a fault when it refuses, both with the name of the setting."""

import pytest

from actors.services.web.console.overview import cluster_screen
from cluster.config import ClientLimits, Durable, FoldingSettings, ValidSettings
from cluster.connection_point.inspection import limit_watch
from cluster.health.verdict import faults_in, verdict_lines, warnings_in
from cluster.mqtt.packets import PublishPacket, SubscribePacket, TopicRequest
from tests.support.mqtt.site import PERSISTENT, Site

PAYLOAD = b'{"t": 9, "text": "%s"}' % (b"x" * 1000)


def connect(site, number):
    site.device(f"d{number}", **PERSISTENT)


def publish(site, number):
    site.device(f"publisher{number}").say(PublishPacket(f"t/{number}", PAYLOAD, 1, True, packet_id=1))


def offline(topic):
    def subscribe(site):
        office = site.device("office", **PERSISTENT)
        office.say(SubscribePacket(1, (TopicRequest(topic, 1),)))
        office.drop()

    return subscribe


def verdict(site):
    site.wait(2)
    status = site.assembly.coordinator.status()
    return verdict_lines(faults_in(status), warnings_in(status))


RULE = offline("where/exists t then when t > 8 per topic/#")


@pytest.mark.full(after=2)
@pytest.mark.parametrize(
    ("setting", "sections", "prepare", "use"),
    [
        ("client_limits.connections", {"client_limits": ClientLimits(connections=5)}, None, connect),
        ("durable.sessions", {"durable": Durable(sessions=5)}, None, connect),
        ("durable.session_bytes", {"durable": Durable(session_bytes=40 << 10)}, None, connect),
        ("durable.total_bytes", {"durable": Durable(total_bytes=10_500)}, offline("t/#"), publish),
        ("durable.queue_bytes", {"durable": Durable(queue_bytes=10_500)}, offline("t/#"), publish),
        ("durable.queue_messages", {"durable": Durable(queue_messages=5)}, offline("t/#"), publish),
        ("valid.publications", {"valid": ValidSettings(publications=5)}, None, publish),
        ("valid.bytes", {"valid": ValidSettings(bytes=12_000)}, None, publish),
        ("folding.keys", {"folding": FoldingSettings(keys=5)}, RULE, publish),
        ("folding.client_keys", {"folding": FoldingSettings(client_keys=5)}, RULE, publish),
        ("folding.client_bytes", {"folding": FoldingSettings(client_bytes=20_000)}, RULE, publish),
        ("folding.bytes", {"folding": FoldingSettings(bytes=24_000)}, RULE, publish),
    ],
)
def test_a_warning_comes_before_the_limit(setting, sections, prepare, use):
    site = Site(**sections)
    if prepare is not None:
        prepare(site)
    for number in range(9):
        use(site, number)
        if (lines := verdict(site)) != ["healthy"]:
            break
    assert number > 1
    assert lines[0].startswith(f"WARNING: the limit {setting} is "), lines
    assert lines[1:] == [f"  next: raise {setting}, and run `kittiwake reload`", "healthy"]
    assert verdict(site) == lines
    (logged,) = site.log
    assert logged.startswith(f"the limit {setting} is ")
    assert "% used" in logged


WARM = {"warm": "exists t then when t > 8 per topic"}


@pytest.mark.parametrize(
    ("setting", "sections", "use"),
    [
        ("client_limits.connections", {"client_limits": ClientLimits(connections=2)}, connect),
        ("durable.sessions", {"durable": Durable(sessions=2)}, connect),
        ("valid.publications", {"valid": ValidSettings(publications=2)}, publish),
        ("folding.keys", {"folding": FoldingSettings(keys=2), "conditions": WARM}, publish),
        ("folding.client_keys", {"folding": FoldingSettings(client_keys=2), "conditions": WARM}, publish),
    ],
)
def test_a_full_limit_is_a_fault_only_after_a_recent_refusal(monkeypatch, setting, sections, use):
    monkeypatch.setattr(limit_watch, "RECENT_S", 3)
    site = Site(**sections)
    use(site, 0)
    use(site, 1)
    warning, _, result = lines = verdict(site)
    assert warning.startswith(f"WARNING: the limit {setting} is reached")
    assert result == "healthy"
    use(site, 2)
    assert verdict(site)[0] == warning.replace("WARNING", "UNHEALTHY")
    site.wait(2)
    assert verdict(site) == lines


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("setting", "sections"),
    [
        ("valid.bytes", {"valid": ValidSettings(bytes=25_000)}),
        ("folding.bytes", {"folding": FoldingSettings(bytes=24_000), "conditions": WARM}),
        ("folding.client_bytes", {"folding": FoldingSettings(client_bytes=20_000), "conditions": WARM}),
    ],
)
def test_a_budget_that_refuses_is_a_fault(setting, sections):
    site = Site(**sections)
    device = site.device("publisher")
    for number in range(70):  # small messages, which fill a budget to within 2 %
        device.say(PublishPacket(f"t/{number}", b'{"t": 9}', 1, True, packet_id=number + 1))
    assert any(line.startswith(f"UNHEALTHY: the limit {setting} is reached") for line in verdict(site))


def test_a_refusing_limit_is_a_fault_until_there_is_space_again():
    site = Site(durable=Durable(sessions=2))
    first = site.device("first", **PERSISTENT)
    site.device("second", **PERSISTENT)
    site.device("third", **PERSISTENT)
    assert verdict(site)[0] == "UNHEALTHY: the limit durable.sessions is reached at connection_point 0"
    assert site.assembly.coordinator.status()["warnings"] == []
    first.drop()
    site.device("first")  # a clean start ends the session
    assert verdict(site) == ["healthy"]


def test_a_condition_that_ignores_keys_is_a_fault_and_a_clients_rule_is_not():
    site = Site(folding=FoldingSettings(keys=2), conditions={"warm": "exists t then when t > 8 per topic"})
    RULE(site)
    for number in range(3):
        publish(site, number)
    warning, _, fault, _ = verdict(site)
    assert warning.startswith("WARNING: the limit folding.keys is reached by client 'office' at")
    assert fault.startswith("UNHEALTHY: the limit folding.keys is reached by condition warm at")


def test_the_quarter_for_the_results_of_conditions_is_watched():
    site = Site(valid=ValidSettings(publications=20), conditions={"warm": "exists t then when t > 8 per topic"})
    for number in range(4):
        publish(site, number)
    assert "valid.publications is 80 % used by the results of conditions" in verdict(site)[0]
    screen = cluster_screen(site.assembly.coordinator.status(), {"holding": 0, "behind": 0}, [], 0)
    assert [(one["level"], "valid.publications" in one["text"]) for one in screen["findings"]] == [("warn", True)]


@pytest.mark.parametrize(
    ("has_few_files", "cause"), [(False, "client_limits.connections"), (True, "the open-file limit")]
)
@pytest.mark.parametrize("version", [4, 5])
def test_a_device_beyond_the_connections_is_closed_and_the_cause_is_reported(version, has_few_files, cause):
    site = Site(client_limits=ClientLimits(connections=2))
    connections = site.assembly.roles[site.assembly.connection_points()[0]].machine.parts.connections
    connections.possible = 2 if has_few_files else 3
    _, _, late = (site.device(f"d{number}", version=version) for number in range(3))
    assert late.came == []
    assert late.socket is None
    assert f"2 connections are open ({cause})" in site.log[-1]
    fault, advice = verdict(site)
    assert f"{cause} is reached" in fault
    assert ("ulimit -Hn" in advice) == has_few_files
