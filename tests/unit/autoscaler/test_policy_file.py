"""Loading scaling policies from YAML: errors name the file, line, key and allowed values."""

import json
from pathlib import Path

import jsonschema
import msgspec
import pytest
import yaml
from click.testing import CliRunner

from actors.cli import main
from autoscaler.model.costs import Interest
from autoscaler.policy import ScalingPolicy, SplitMerge, Utilization
from autoscaler.policy_file import PolicyFileError, json_schema, load_policy, policy_of
from autoscaler.summary import summary
from cluster.config import load_config
from cluster.errors import ConfigError
from cluster.helpers.yaml_lines import FILE_BYTES, NODES
from tests.support import manual

CONFIGS = Path(__file__).parents[3] / "configs"
READY = ("autoscaler.yaml", "workers.yaml", "latency-first.yaml", "cost-first.yaml", "cupus.yaml")

GOOD = """\
apiVersion: kittiwake/v1
kind: ScalingPolicy
metadata: {name: city-air}
look_back_period_s: 30s
slo:
  - name: delay
    target: 100
    burn_rate: {fast: {window_s: 1m, factor: 10}, slow: {window_s: 15m, factor: 2}}
layers:
  matcher:
    min_replicas: 1
    max_replicas: 16
    triggers:
      - {type: utilization, target: 0.6, min: 0.4, max: 0.8}
      - {type: slo, name: delay}
      - type: split_merge
        split_above_ms: 4.0
        merge_below_ms: 1.0
  exit_point:
    max_replicas: 4
    triggers: [{type: ratio, of: matcher, one_per: 4}]
forecast: {method: linear, horizon: 90s}
"""


def problems(text: str) -> list[tuple[int, str, str]]:
    """Return the policy's validation errors as (line, key, text)."""
    with pytest.raises(PolicyFileError) as caught:
        policy_of(text.encode(), "p.yaml")
    return [tuple(one) for one in caught.value.problems]  # type: ignore[misc]


def changed(before: str, after: str) -> str:
    assert GOOD.count(before) == 1, before
    return GOOD.replace(before, after)


def test_a_policy_is_read() -> None:
    policy = policy_of(GOOD.encode())
    assert policy.look_back_period_s == 30
    assert policy.slo[0].target == 100
    assert policy.slo[0].burn_rate.slow.window_s == 900
    assert policy.slo[0].allowed_share == pytest.approx(0.01)
    assert policy.forecast.horizon == 90
    matcher = policy.layers.of("matcher")
    assert matcher is not None
    assert matcher.triggers[0] == Utilization(target=0.6, min=0.4, max=0.8)
    assert matcher.triggers[2] == SplitMerge(split_above_ms=4, merge_below_ms=1)
    assert policy.layers.of("access_point") is None


def test_the_example_in_the_manual_holds() -> None:
    (example,) = manual.blocks(manual.page("reference/policies.md"), "yaml")
    matcher = policy_of(example.encode()).layers.of("matcher")
    assert matcher is not None
    assert len(matcher.triggers) == 4


def test_all_missing_and_unknown_keys_are_reported_together_line_by_line() -> None:
    with pytest.raises(PolicyFileError) as caught:
        policy_of(b"layers:\n  matcher:\n    triggers: [{type: split_merge}]\n    most: 1\n", "p.yaml")
    told = [line.partition(";")[0] for line in str(caught.value).splitlines()]
    assert told == [
        "p.yaml:1: apiVersion is missing",
        "p.yaml:1: kind is missing",
        "p.yaml:1: metadata is missing",
        "p.yaml:3: layers.matcher.triggers[0]: merge_below_ms is missing",
        "p.yaml:3: layers.matcher.triggers[0]: split_above_ms is missing",
        "p.yaml:4: layers.matcher.most: no such key",
    ]


@pytest.mark.parametrize("name", READY)
def test_the_ready_policies_hold(name: str) -> None:
    policy = load_policy(CONFIGS / name)
    assert policy.mode == "auto"
    document = yaml.safe_load((CONFIGS / name).read_text())
    jsonschema.Draft202012Validator(json_schema()).validate(document)


def test_the_balanced_policy_scales_every_layer() -> None:
    policy = load_policy(CONFIGS / "autoscaler.yaml")
    assert all(policy.layers.of(layer) for layer in ("connection_point", "access_point", "matcher", "exit_point"))


@pytest.mark.parametrize(
    ("before", "after", "line", "key", "text"),
    [
        (
            "    max_replicas: 16\n",
            "    max_replica: 16\n",
            12,
            "layers.matcher.max_replica",
            "no such key (did you mean max_replicas?); allowed are behavior, downscale_delay_s, ",
        ),
        (
            "  exit_point:\n",
            "  ep:\n",
            19,
            "layers.ep",
            "no such key: see exit_point; allowed are access_point, connection_point, exit_point, matcher",
        ),
        (
            "{type: slo, name: delay}",
            "{type: sla, name: delay}",
            15,
            "layers.matcher.triggers[1].type",
            "write one of connections, load, memory, queue, ratio, slo, split_merge, utilization",
        ),
        ("{type: slo, name: delay}", "{name: delay}", 15, "layers.matcher.triggers[1].type", "write one of conn"),
        ("        merge_below_ms: 1.0\n", "", 16, "layers.matcher.triggers[2]", "merge_below_ms is missing"),
        (
            "method: linear",
            "method: cubic",
            22,
            "forecast.method",
            "write one of none, linear, holt_winters, schedule",
        ),
        ("target: 0.6,", "target: 6,", 14, "layers.matcher.triggers[0].target", "a percentage such as 60%"),
        ("target: 100\n", "target: fast\n", 7, "slo[0].target", "write a number of milliseconds"),
        ("kittiwake/v1", "elastic.broker/v1", 1, "apiVersion", "write kittiwake/v1"),
        ("    min_replicas: 1\n", "    min_replicas: 17\n", 11, "layers.matcher.min_replicas", "17 is above max_"),
        (
            "merge_below_ms: 1.0",
            "merge_below_ms: 2.0",
            18,
            "layers.matcher.triggers[2].merge_below_ms",
            "2; it must be below split_above_ms / 2 (2), or two halves of a split would merge at once",
        ),
        ("min: 0.4", "min: 0.7", 14, "layers.matcher.triggers[0].min", "0.7 is above target (0.6)"),
        ("max: 0.8", "max: 0.5", 14, "layers.matcher.triggers[0].max", "0.5 is below target (0.6)"),
        (
            "{type: slo, name: delay}",
            "{type: slo, name: late}",
            15,
            "layers.matcher.triggers[1].name",
            "late is not an objective in slo; allowed are delay",
        ),
        ("factor: 10", "factor: 101", 8, "slo[0].burn_rate.fast.factor", "can never be reached: with a budget of 0.01"),
        ("window_s: 1m", "window_s: 20m", 8, "slo[0].burn_rate.fast.window_s", "not below that of slow (900 s)"),
        ("of: matcher", "of: exit_point", 21, "layers.exit_point.triggers[0].of", "exit_point is the layer itself"),
        (
            "{type: ratio, of: matcher, one_per: 4}",
            "{type: connections, target_per_replica: 4}",
            21,
            "layers.exit_point.triggers[0].type",
            "connections is for connection_point and worker only",
        ),
        (
            "look_back_period_s: 30s",
            "look_back_period_s: 500ms",
            4,
            "look_back_period_s",
            "below metrics_interval_s (1 s)",
        ),
        ("look_back_period_s: 30s", "timezone: Mars/Olympus", 4, "timezone", "'Mars/Olympus' is not an IANA time zone"),
        (
            "look_back_period_s: 30s",
            "guards: {excluded_periods: ['Sat 02:00-04:00', 'Samstag']}",
            4,
            "guards.excluded_periods[1]",
            "'Samstag' is not of the form",
        ),
        (
            "look_back_period_s: 30s",
            "fallback: {replicas: {matcher: 20}}",
            4,
            "fallback.replicas.matcher",
            "20; allowed is min_replicas to max_replicas (1 to 16)",
        ),
        ("look_back_period_s: 30s", "fallback: {replicas: {access_point: 2}}", 4, "fallback.replicas.access_point", ""),
        ("look_back_period_s: 30s", "cost: {budget_per_hour: 2}", 4, "cost.budget_per_hour", "needs prices"),
        (
            "look_back_period_s: 30s",
            "cost: {budget_per_hour: 0.1, replica_hour: {matcher: 0.2}}",
            4,
            "cost.budget_per_hour",
            "0.1; the layers' min_replicas alone cost 0.2",
        ),
        (
            "method: linear,",
            "method: none, schedule: [{cron: '0 7 * * *', layer: matcher, min_replicas: 2, for_s: 1h}],",
            22,
            "forecast.schedule",
            "has no effect with method none",
        ),
        (
            "method: linear,",
            "method: schedule, schedule: [{cron: '0 7 * * mon-fri x', layer: matcher, min_replicas: 2, for_s: 1h}],",
            22,
            "forecast.schedule[0].cron",
            "6 fields, expected 5",
        ),
    ],
)
def test_an_error_is_reported_with_its_line(before: str, after: str, line: int, key: str, text: str) -> None:
    found = problems(changed(before, after))
    assert (line, key) in [(one[0], one[1]) for one in found]
    assert any(text in one[2] for one in found if one[1] == key), found


def test_all_errors_of_a_kind_are_reported_together_in_line_order() -> None:
    text = changed("    min_replicas: 1\n", "    min_replicas: 17\n").replace("min: 0.4", "min: 0.7")
    assert [line for line, _, _ in problems(text)] == [11, 14]
    with pytest.raises(PolicyFileError, match=r"^p\.yaml:11: layers\.matcher\.min_replicas: 17 is above"):
        policy_of(text.encode(), "p.yaml")


def test_wrong_keys_and_wrong_values_are_reported_together() -> None:
    text = changed("    max_replicas: 16\n", "    max_replica: 16\n").replace("target: 0.6,", "target: 6,")
    text = text.replace("method: linear", "method: cubic").replace("target: 100\n", "target: fast\n")
    assert [(line, key) for line, key, _ in problems(text)] == [
        (7, "slo[0].target"),
        (12, "layers.matcher.max_replica"),
        (14, "layers.matcher.triggers[0].target"),
        (22, "forecast.method"),
    ]


def test_the_configuration_of_a_cluster_is_named_as_one() -> None:
    text = (CONFIGS / "cluster.yaml").read_text()
    assert [(key, said) for _, key, said in problems(text)] == [
        ("name", "this is the configuration of a cluster, not a scaling policy")
    ]


def test_layers_must_not_be_each_others_floor() -> None:
    text = changed(
        "      - {type: slo, name: delay}\n",
        "      - {type: ratio, of: exit_point, one_per: 0.2}\n",
    )
    keys = [key for _, key, _ in problems(text)]
    assert keys == ["layers.matcher.triggers[1].of", "layers.exit_point.triggers[0].of"]


def test_a_key_given_twice_is_an_error() -> None:
    with pytest.raises(ConfigError, match=r"p\.yaml:6: mode is given twice, first in line 4"):
        policy_of(b"apiVersion: kittiwake/v1\nkind: x\nmetadata: {}\nmode: auto\nslo: []\nmode: manual\n", "p.yaml")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"a: [1, 2\nb: 3\n", r"p\.yaml:2: not YAML"),
        (b"a: \xff", r"p\.yaml:1: not UTF-8"),
        (b"? [a]\n: 1\n", r"p\.yaml:1: a key that is a list"),
        (b"a: 1\n" * (FILE_BYTES // 5 + 1), r"p\.yaml: 26214\d bytes, the limit is 262144"),
        (b"a: &a [*a]\n", "not YAML|more than"),
        (b"a: 2026-99-99\n", r"p\.yaml: month must be in 1\.\.12"),
        (b"", "p.yaml:1: write a section, as in {apiVersion: "),
        (b"- 1\n", "write a section"),
    ],
)
def test_text_that_is_not_a_policy_document_is_reported(text: bytes, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        policy_of(text, "p.yaml")


def test_a_few_aliases_do_not_become_billions() -> None:
    rows = [b"a0: &a0 [1, 1, 1, 1, 1, 1, 1, 1, 1, 1]"]
    rows += [b"a%d: &a%d [%s]" % (n, n, b", ".join([b"*a%d" % (n - 1)] * 10)) for n in range(1, 12)]
    with pytest.raises(ConfigError, match=f"more than {NODES} values"):
        policy_of(b"\n".join(rows), "p.yaml")


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"none\.yaml: No such file"):
        load_policy(tmp_path / "none.yaml")


def test_the_schema_knows_durations_and_refuses_other_keys() -> None:
    validator = jsonschema.Draft202012Validator(json_schema())
    document = yaml.safe_load(GOOD)
    validator.validate(document)
    assert not validator.is_valid({**document, "look_back": 3})
    assert not validator.is_valid({**document, "look_back_period_s": "30 parsecs"})
    assert msgspec.json.encode(json_schema())


INTEREST = {
    "publications_per_second": 800,
    "matches_per_publication": 930,
    "subscriptions": 10_000,
    "bytes_per_publication": 400,
}


def test_a_prior_is_read_from_the_file_beside_the_policy(tmp_path: Path) -> None:
    path = tmp_path / "policy.yaml"
    path.write_text(GOOD + "capacity: {interest: interest.json}\n")
    (tmp_path / "interest.json").write_text(json.dumps(INTEREST | {"what": "others need"}))
    policy = load_policy(path)
    assert policy.capacity.known == Interest(**INTEREST)
    assert msgspec.json.decode(msgspec.json.encode(policy), type=ScalingPolicy) == policy, (
        "it goes to other nodes whole"
    )
    again = policy_of(
        GOOD.encode() + msgspec.json.encode({"capacity": {"interest": INTEREST}})[1:-1].replace(b"{", b" {")
    )
    assert again == policy
    assert policy_of(GOOD.encode()).capacity.known is None
    validator = jsonschema.Draft202012Validator(json_schema())
    for capacity in ({"interest": "interest.json"}, {"interest": INTEREST}, {}):
        validator.validate(yaml.safe_load(GOOD) | {"capacity": capacity})
    assert not validator.is_valid(yaml.safe_load(GOOD) | {"capacity": {"interest": 5}})


@pytest.mark.parametrize(
    ("given", "key", "text"),
    [
        ("{interest: none.json}", "capacity.interest", "none.json cannot be read: No such file or directory"),
        ("{interest: broken.json}", "capacity.interest", "broken.json: interest summary: not JSON"),
        ("{interest: less.json}", "capacity.interest", "less.json: interest summary: subscriptions is -1"),
        (
            json.dumps({"interest": {key: INTEREST[key] for key in INTEREST if key != "publications_per_second"}}),
            "capacity.interest",
            "publications_per_second is missing",
        ),
        ("{interest: [5]}", "capacity.interest", "write text, or a section"),
        ("{intrest: a.json}", "capacity.intrest", "no such key (did you mean interest?); allowed are interest"),
        (json.dumps({"interest": INTEREST | {"subscriptions": -1}}), "capacity.interest", "subscriptions is -1"),
    ],
)
def test_an_error_in_a_prior_is_reported_with_its_line(tmp_path: Path, given: str, key: str, text: str) -> None:
    (tmp_path / "broken.json").write_text("not json")
    (tmp_path / "less.json").write_text(json.dumps(INTEREST | {"subscriptions": -1}))
    path = tmp_path / "policy.yaml"
    path.write_text(GOOD + f"capacity: {given}\n")
    with pytest.raises(PolicyFileError) as caught:
        load_policy(path)
    ((line, found, said),) = caught.value.problems
    assert (line, found) == (GOOD.count("\n") + 1, key)
    assert text in said


def test_a_policy_means_what_a_person_reads() -> None:
    document = yaml.safe_load(GOOD)
    document["metadata"]["name"] = "NAME"
    matcher = {"max_replicas": 10, "triggers": [{"type": "split_merge", "split_above_ms": 90, "merge_below_ms": 20}]}
    document["layers"] = {"matcher": matcher}
    text = yaml.safe_dump(document).replace("NAME", "012").replace("max_replicas: 10", "max_replicas: 010")
    policy = policy_of(text.replace("split_above_ms: 90", "split_above_ms: 1:30").encode(), "p.yaml")
    assert policy.metadata.name == "012"
    assert policy.layers.matcher.max_replicas == 10
    assert policy.layers.matcher.triggers[0].split_above_ms == 90_000


def test_a_budget_below_the_smallest_grid_loads_with_a_warning() -> None:
    text = changed("min_replicas: 1", "min_partitions: 2\n    min_copies: 2")
    text += "cost: {budget_per_hour: %d, replica_hour: {matcher: 1}}"
    assert "minimum sizes alone cost 4; budget_per_hour is 3" in summary(policy_of((text % 3).encode()))
    assert "warning" not in summary(policy_of((text % 4).encode()))


def test_a_trigger_type_that_is_not_text_is_reported() -> None:
    ((line, key, message),) = problems(changed("type: slo", "type: [slo]"))
    assert (line, key) == (15, "layers.matcher.triggers[1].type")
    assert message.startswith("write one of connections, ")


def test_targets_and_fractions_take_units() -> None:
    memory = "{type: memory, metric: rss_bytes, target_per_replica: %s}"
    plain = changed("target: 100\n", "target: 1500\n    quantile: 0.999\n")
    written = changed("target: 100\n", "target: 1.5s\n    quantile: 99.9 %\n").replace("0.6,", "60%,")
    plain = plain.replace("{type: slo, name: delay}", memory % (2 << 30))
    written = written.replace("{type: slo, name: delay}", memory % "2GiB")
    assert policy_of(written.encode()) == policy_of(plain.encode())
    jsonschema.Draft202012Validator(json_schema()).validate(yaml.safe_load(written))
    ((_, key, text),) = problems(written.replace("rss_bytes", "subscriptions"))
    assert (key, text) == ("layers.matcher.triggers[1].target_per_replica", "write a number (above 0)")


@pytest.mark.parametrize(("line", "warns"), [("", True), ("    max_replicas: 1\n", False)])
def test_a_layer_without_max_replicas_loads_with_a_warning(tmp_path: Path, caplog, line: str, warns: bool) -> None:
    from actors.launch import with_policy

    (path := tmp_path / "p.yaml").write_text(changed("    max_replicas: 4\n", line))
    (config := tmp_path / "c.yaml").write_text("autoscaler: p.yaml\ndata_directory: data")
    warning = f"{path}:19: layers.exit_point: max_replicas is missing, so this layer can never grow"
    for words in (("policy", "check", str(path)), ("config", "check", str(config))):
        done = CliRunner().invoke(main, words)
        assert (done.exit_code, f"warning: {warning}" in done.stderr) == (0, warns)
    _, policy = with_policy(load_config(config))
    assert (warning in caplog.text) == warns
    assert "exit_point: always 1, by" in summary(policy)
