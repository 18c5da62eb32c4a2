"""Generates the reference pages from the source: `python -m tests.docs.generate`.

Each page in PAGES has a written introduction. Only the part between its `generated` markers is replaced.
For a page in TOPICS, that part is a table of contents, and the reference is written to a folder of the same name.
The pages in HEADLINE_PAGES get the results of `bench.headlines` between their `headlines` markers.
"""

import ast
import copy
import inspect
import json
import re
import typing
from collections import defaultdict
from pathlib import PurePosixPath

import click
import msgspec

from actors.broker.edge.settings import EdgeSettings
from actors.cli import main
from actors.tools.commands.settings import sections
from autoscaler.policy import ConnectionCount, LayerPolicies, LayerPolicy, MatcherPolicy, ScalingPolicy, SplitMerge
from bench import headlines
from cluster import sdk
from cluster.config import Config, Settings
from cluster.config.pipeline import PipelineSettings
from cluster.config.sinks import Sink
from cluster.messages import COORDINATOR
from cluster.metrics.catalogue import METRICS, PREFIX, SLICE_LABELS
from cluster.uplink.privacy.settings import PrivacySettings
from cluster.users.directory import Hook
from cluster.users.document import Certificates, Role, User
from cluster.users.tokens import Tokens
from cluster.wire import frames
from docs.site.hooks import anchor
from tests.docs.docstrings import annotations, definition, described, markdown, own_bases, table
from tests.docs.pages import Topic, contents, split, topic_of
from tests.support import manual

BEGIN = "<!-- generated:begin -->\n"
NOTICE = "<!-- Written by tests/docs/generate.py. Do not edit. -->"
SOURCES = {"connection_point": "CP", "access_point": "AP", "matcher": "M", "exit_point": "EP", COORDINATOR: "C"}
MQTT_TAGS = {*range(30, 40), *range(95, 100)}
"""Tags of the frames that only the broker's MQTT front end uses."""
TRIGGER_LAYERS = {SplitMerge: "matcher", ConnectionCount: "connection_point"}
"""The layer under which to list a trigger that most layers refuse."""
CLIENT_HAS_ENDED = "\n* `ConnectionLostError`: The client has ended."
"""The introduction of the Python API says this once, for all methods."""


OWN_SECTIONS = ("sinks", "pipeline")
"""The top-level keys whose defaults are empty, but which get a section."""
TUNING = {
    "client_limits": ("failures_per_second", "first_frame_bytes"),
    "flow": (
        *("publish_pool_bytes", "publish_floor_bytes", "publish_first_window", "flight_bytes"),
        *("batch_publications", "gather_less_when_idle"),
    ),
    "durable": ("unsettled_ranges",),
    "timing": ("role_heartbeat_ms",),
    "transitions": (
        "wave_bytes",
        *("start_timeout_ms", "prepare_timeout_ms", "move_clients_ms"),
    ),
    "output": ("segment_bytes", "compact_below_bytes", "compact_to_bytes"),
}
"""The tuning keys, by section. The reference lists them in a separate table, because few users need them."""


def _settings_table(settings):
    rows = [
        (f"`{one.key}`", f"`{one.value}`" + (f" ({one.remark})" if one.remark else ""), one.meaning) for one in settings
    ]
    return table(("key", "default", "description"), rows)


def _entry_path(section, field):
    return f"{section}.{field.name}".lstrip(".") + ".NAME" * (typing.get_origin(field.type) is dict)


def configuration():
    seen = {}
    for section in sections():
        yield f"## {section.key or 'Top level'}"
        yield section.meaning if section.key else ""
        tuning = TUNING.get(section.key, ())
        yield _settings_table(one for one in section.settings if one.key not in tuning)
        if tuning:
            yield "**Tuning.** These keys adjust internal mechanisms. Change them only for a measured reason."
            settings = {one.key: one for one in section.settings}
            yield _settings_table(settings[key] for key in tuning)
        holder = getattr(Config(), section.key) if section.key else Config()
        for field in msgspec.structs.fields(holder):
            if section.key or not (isinstance(getattr(holder, field.name), Settings) or field.name in OWN_SECTIONS):
                for inner in _nested(field.type):
                    yield from _keys(_entry_path(section.key, field), inner, seen)
    yield "## sinks"
    yield from _keys("sinks.NAME", Sink, {})
    _, *pipeline = _keys("pipeline", PipelineSettings, {})  # Its first heading would repeat the section's.
    yield from ("## pipeline", *pipeline)


METRIC_SECTIONS = {
    "Publications and notifications": "publications_accepted_total",
    "Time, memory and backlog": "notification_delay_seconds",
    "Subscriptions and clients": "subscriptions",
    "Durable sessions, retained messages and sources": "durable_sessions",
    "Rules and stored readings": "folds",
    "Cluster and scaling": "publishers_known",
    "Output, sinks and pipeline": "output_rows_total",
    "Autoscaler": "desired_replicas",
}
"""Each section's heading, and its first metric in the order of METRICS."""


def metrics():
    headings = {PREFIX + first: heading for heading, first in METRIC_SECTIONS.items()}
    by_section = {}
    for metric in METRICS:
        if metric.name in headings:
            rows = by_section[headings[metric.name]] = []
        labels = metric.labels[2:] if metric.labels[:2] == SLICE_LABELS else metric.labels
        name = f"`{metric.name.removeprefix(PREFIX)}`" + (f" `{{{', '.join(labels)}}}`" if labels else "")
        rows.append((name, metric.kind.value, " ".join(SOURCES[layer] for layer in metric.layers), metric.help))
    assert by_section.keys() == METRIC_SECTIONS.keys(), "METRIC_SECTIONS names a metric that does not exist"
    for heading, rows in by_section.items():
        yield f"## {heading}"
        yield table(("metric", "type", "source", "description"), rows)


def contexts(command=main, name="kittiwake", parent=None):
    """Yield a click context for the command, and for each command below it."""
    context = click.Context(
        command, parent, name, terminal_width=116, max_content_width=116, **command.context_settings
    )
    yield context
    if isinstance(command, click.Group):
        for child in command.list_commands(context):
            yield from contexts(command.get_command(context, child), child, context)


def _command(context, printed):
    """Yield a command's help. For the options in `printed`, which it extends, link to the command that shows them."""
    shown, repeated = copy.copy(context.command), defaultdict(list)
    shown.add_help_option, shown.params = False, []
    for option in context.command.params:
        record = None if option.required else option.get_help_record(context)
        if record and printed.setdefault(record, context.command_path) != context.command_path:
            repeated[printed[record]] += option.opts + option.secondary_opts
        else:
            shown.params.append(option)
    yield f"{'###' if context.parent and context.parent.parent else '##'} {context.command_path}"
    yield "```text\n" + "\n".join(line.rstrip() for line in shown.get_help(context).splitlines()) + "\n```"
    links = {path: f"[`{path.removeprefix('kittiwake ')}`](#{anchor(path)})" for path in repeated}
    lists = [f"{', '.join(f'`{one}`' for one in names)} as for {links[path]}" for path, names in repeated.items()]
    yield f"Also takes {'; '.join(lists)}." if lists else ""


def commands():
    topics = TOPICS["reference/commands.md"]
    topic, printed = topics[0], defaultdict(dict)
    for context in contexts():
        topic = topic_of(context.command_path, topics, topic)
        yield from _command(context, printed[topic])


def _default(field):
    if field.required:
        return "required"
    value = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
    if isinstance(value, Settings):
        return ""
    return f"`{json.dumps(list(value) if isinstance(value, bytes) else msgspec.to_builtins(value))}`"


def _nested(annotation):
    """Yield the structs that a type annotation contains."""
    if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
        yield annotation
    for argument in typing.get_args(annotation):
        yield from _nested(argument)


def _description(field, descriptions):
    if text := descriptions.get(field.name):
        return text[0].upper() + text[1:]
    if typing.get_origin(field.type) is typing.Literal:
        return " or ".join(f"`{json.dumps(value)}`" for value in typing.get_args(field.type))
    return "See below." if any(_nested(field.type)) else ""


def _keys(path, kind, seen):
    """Yield the keys of one section of a YAML file, and then those of its subsections."""
    tag = kind.__struct_config__.tag
    title = f"`{path}`" + (f", type `{tag}`" if tag else "") if path else "Top level"
    yield f"### {title}"
    if kind in seen:
        yield f"This section has the same keys as {seen[kind]}."
        return
    seen[kind] = title
    summary, descriptions = described(kind)
    fields = msgspec.structs.fields(kind)
    yield markdown(summary)
    rows = [(f"`{one.name}`", _default(one), _description(one, descriptions)) for one in fields]
    yield table(("key", "default", "description"), rows)
    if kind is LayerPolicies:  # under the name of the first layer, the shared keys would seem to be its own
        yield from _keys("layers.LAYER", LayerPolicy, seen)
        yield from _keys("layers.matcher", MatcherPolicy, seen)
        return
    for field in fields:
        for inner in _nested(field.type):
            if inner in TRIGGER_LAYERS and inner not in seen:
                yield from _keys(f"layers.{TRIGGER_LAYERS[inner]}.triggers", inner, seen)
            elif issubclass(inner, Settings) and not (inner in seen and inner.__struct_config__.tag):
                yield from _keys(f"{path}.{field.name}".lstrip("."), inner, seen)


def users():
    for path, kind in {
        "roles.NAME": Role,
        "users.NAME": User,
        "tokens": Tokens,
        "hook": Hook,
        "certificates": Certificates,
    }.items():
        yield from _keys(path, kind, {})


def edge():
    yield from _keys("", EdgeSettings, {})
    yield from _keys("privacy", PrivacySettings, {})


def policies():
    yield from _keys("", ScalingPolicy, {})


def sdk_frames():
    """Return the frames of each direction that the SDK's protocol has, and the structures within them."""
    found = {
        f"Frames sent by the {sender}": [
            kind for kind in typing.get_args(union) if kind.__struct_config__.tag not in MQTT_TAGS
        ]
        for sender, union in {"client": frames.ClientFrame, "broker": frames.ServerFrame}.items()
    }
    fields = [field for kinds in found.values() for kind in kinds for field in msgspec.structs.fields(kind)]
    nested = [inner for field in fields for inner in _nested(field.type) if not issubclass(inner, frames.Frame)]
    return found | {"Structures within frames": list(dict.fromkeys(nested))}


def _frame_fields(kind):
    types = {name: text for base in reversed(own_bases(kind)) for name, text in annotations(base).items()}
    for field in msgspec.structs.fields(kind):
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        yield f"`{field.name}: {types[field.name]}{'' if field.required else f' = {default!r}'}`"


def wire_protocol():
    found = sdk_frames()
    modules = sorted({kind.__module__ for kinds in found.values() for kind in kinds})
    files = " and ".join(f"`{module.replace('.', '/')}.py`" for module in modules)
    yield f"These frames belong to version {frames.VERSION} of the protocol. Their fields are defined in {files}."
    for title, kinds in found.items():
        yield f"### {title}"
        rows = [
            (
                str(kind.__struct_config__.tag or "none"),
                f"`{kind.__name__}`",
                described(kind)[0].partition("\n\n")[0],
                ", ".join(_frame_fields(kind)),
            )
            for kind in sorted(kinds, key=lambda one: one.__struct_config__.tag or 0)
        ]
        yield table(("tag", "name", "purpose", "fields"), rows)


def _signature(node):
    node = copy.deepcopy(node)
    node.args.args = [argument for argument in node.args.args if argument.arg not in {"self", "cls"}]
    returns = f" -> {ast.unparse(node.returns).removeprefix('builtins.')}" if node.returns else ""
    prefix = "async " if isinstance(node, ast.AsyncFunctionDef) else ""
    parameters = re.sub(r"(?<=[\w\]])=", " = ", ast.unparse(node.args))
    if len(prefix + node.name + parameters + returns) > 110:
        parameters = "".join(f"\n    {one}," for one in re.split(r", (?=\*|\w+: )", parameters)) + "\n"
    return f"{prefix}{node.name}({parameters}){returns}"


def _function(node):
    text = markdown(ast.get_docstring(node)).replace(CLIENT_HAS_ENDED, "")
    text = re.sub(r"\n\n\*\*Raises:\*\*\n(?=\n\n|\Z)", "", text)
    if {"property", "cached_property"} & set(map(ast.unparse, node.decorator_list)):
        yield f"`{ast.unparse(node.returns)}`. {text}"
    else:
        yield from (f"```python\n{_signature(node)}\n```", text)


def _public_bases(kind):
    return [base for base in own_bases(kind)[1:] if base in [getattr(sdk, name) for name in sdk.__all__]]


def _methods(kind):
    """Return a class's public methods and properties, without those that it inherits from a public class."""
    return {
        node.name: node
        for base in reversed(own_bases(kind))
        if not any(issubclass(public, base) for public in _public_bases(kind))
        for node in definition(base).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and not node.name.startswith("_")
    }


def _parameters(node):
    """Return a function's parameters with their defaults, without their types."""
    arguments = copy.deepcopy(node.args)
    for one in ast.walk(arguments):
        if isinstance(one, ast.arg):
            one.annotation = None
    return ast.unparse(arguments)


def _twins(kind, methods):
    """Return the members of a blocking class that add nothing to the asyncio member of the same name."""
    original = getattr(sdk, kind.__name__.removeprefix("Blocking"))
    originals = {} if original is kind else _methods(original)
    return [
        name
        for name, node in methods.items()
        if name in originals
        and _parameters(node) == _parameters(originals[name])
        and (node.decorator_list or re.fullmatch(r".*; see `[\w.]+`\.", ast.get_docstring(node)))
    ]


def sdk_api():
    items = [getattr(sdk, name) for name in sdk.__all__]
    yield "## Functions"
    for function in filter(inspect.isfunction, items):
        yield f"### {function.__name__}"
        yield from _function(definition(function))
    classes = [item for item in items if isinstance(item, type) and own_bases(item)]
    for kind in sorted(classes, key=lambda one: (issubclass(one, Exception), one.__name__.startswith("Blocking"))):
        summary, descriptions = described(kind)
        yield f"## {kind.__name__}"
        yield markdown(summary)
        yield "\n".join(f"* `{name}`: {text}" for name, text in descriptions.items() if not name.startswith("_"))
        if public := _public_bases(kind):
            yield f"Inherits from [`{public[0].__name__}`](#{public[0].__name__.lower()})."
        methods = _methods(kind)
        twins = {name: f"{kind.__name__.removeprefix('Blocking')}.{name}" for name in _twins(kind, methods)}
        if links := ", ".join(f"[`{name}`](#{anchor(twin)})" for name, twin in twins.items()):
            yield f"As in `{kind.__name__.removeprefix('Blocking')}`: {links}."
        for name, node in methods.items():
            if name not in twins:
                yield f"### {kind.__name__}.{name}"
                yield from _function(node)


PAGES = {
    "reference/commands.md": commands,
    "reference/configuration.md": configuration,
    "reference/edge.md": edge,
    "reference/metrics.md": metrics,
    "reference/policies.md": policies,
    "reference/sdk-api.md": sdk_api,
    "reference/users-file.md": users,
    "reference/wire-protocol.md": wire_protocol,
}

TOPICS = {
    "reference/commands.md": (
        Topic("cluster", "Running a cluster", "kittiwake (demo|up|stop|status|top|config|reload|completion)"),
        Topic("scaling", "Scaling", "kittiwake (scale|replace|rebalance|transitions|abort|autoscaler|policy)"),
        Topic("security", "Users, clients and certificates", "kittiwake (user|clients|tls)"),
        Topic("clients", "Publishing and subscribing", "kittiwake (pub|sub|replay)"),
        Topic("conditions", "Conditions, alarms and filters", "kittiwake (condition|alarm|check|why|trace|busiest)"),
        Topic("edge", "Edges, links and web servers", "kittiwake (edge|link|web|ngsi)"),
        Topic(
            "store",
            "Stored state, sinks, output and pipeline",
            "kittiwake (store|backup|restore|sink|dead-letters|output|pipeline)",
        ),
        Topic("analyse", "Analyses", "kittiwake analyse"),
    ),
    "reference/configuration.md": (
        Topic(
            "cluster",
            "Cluster settings",
            "Top level|layers|processes|ray|store|lanes.*|flow|timing|transitions|rebalancing|metrics|log",
        ),
        Topic("clients", "Client settings", "client_port|client_limits|filters|mqtt|folding"),
        Topic("storage", "Storage and pipeline settings", "durable|valid|output|pipeline|`pipeline"),
        Topic("sinks", "Sink settings", "sinks|`sinks"),
        Topic("web", "Web settings", "web|ngsi"),
    ),
    "reference/metrics.md": (
        Topic("messages", "Metrics of messages and clients", "Publications|Time|Subscriptions|Durable|Rules"),
        Topic("cluster", "Metrics of the cluster and its outputs", "Cluster|Output|Autoscaler"),
    ),
    "reference/policies.md": (
        Topic(
            "general", "General policy keys", "Top level|`(metadata|slo|cost|forecast|transition|guards|fallback|burst)"
        ),
        Topic("layers", "Layers and triggers", "`layers"),
    ),
    "reference/sdk-api.md": (
        Topic("functions", "Functions and errors", r"Functions|\w+Error"),
        Topic("subscribing", "Subscribing", r"Client\.(subscribe\w*|notifications|\w*context|take_up|fit|close_held)"),
        Topic("sources", "Sources", r"Client\.(advertise|sources)|Interest|Source\w*"),
        Topic("client", "The client and publishing", "Client|ConnectionEvent|DefinedCondition|Limits"),
        Topic("notifications", "Subscriptions and notifications", r"Notifications?|Origin|Stream|Subscription\w*"),
        Topic(
            "filters",
            "Filters, decoded streams and tables",
            r"Explanation|Expression|Filter|FilterLimits|Fit|Misfit|DecodedStream|Columns|Table",
        ),
        Topic("blocking", "The blocking client", r"Blocking\w+"),
    ),
}


def _generated_part(paragraphs):
    return BEGIN + "\n\n".join(filter(None, [NOTICE, *paragraphs, "<!-- generated:end -->\n"]))


def current(name):
    """Return the up-to-date text of a page in PAGES and of its topic pages, by path below docs/."""
    introduction, marker, _ = manual.page(name).partition(BEGIN)
    assert marker, f"docs/{name} has no generated part"
    if name not in TOPICS:
        return {name: introduction + _generated_part(PAGES[name]())}
    index = PurePosixPath(name)
    pages = split(PAGES[name](), TOPICS[name])
    texts = {name: introduction + _generated_part([contents(index.stem, pages)])}
    back = f"This page is part of the reference [{introduction.splitlines()[0].removeprefix('# ')}](../{index.name})."
    for topic, paragraphs in pages.items():
        texts[f"{index.with_suffix('')}/{topic.file}.md"] = (
            f"# {topic.title}\n\n{back}\n\n{_generated_part(paragraphs)}"
        )
    return texts


HEADLINE_PAGES = ("../README.md", "benchmarks/README.md")


def with_headlines(name):
    """Return the up-to-date text of a page in HEADLINE_PAGES. Without saved results, the README's table is used."""
    if headlines.RESULTS.exists():
        without = headlines.NOT_IN_README if name == HEADLINE_PAGES[0] else ()
        part = headlines.markdown(json.loads(headlines.RESULTS.read_text("utf-8")), without) + "\n"
    else:
        part = manual.marked(HEADLINE_PAGES[0], "headlines")
    return manual.page(name).replace(manual.marked(name, "headlines"), part)


def topic_files(name):
    """Return the topic pages of a page in PAGES that exist on disk."""
    return sorted((manual.DOCS / name).with_suffix("").glob("*.md"))


if __name__ == "__main__":
    for name in PAGES:
        texts = current(name)
        for file in topic_files(name):
            file.unlink()
        for path, text in texts.items():
            (manual.DOCS / path).parent.mkdir(exist_ok=True)
            (manual.DOCS / path).write_text(text, encoding="utf-8")
    for name in HEADLINE_PAGES:
        (manual.DOCS / name).write_text(with_headlines(name), encoding="utf-8")
