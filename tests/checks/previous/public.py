"""Selects the tests that use only public interfaces. It reads their code, so the source under test has no influence.

A test's *own code* is its function, and those helpers, fixtures and constants of its module that it depends on.
The test is selected if both hold:

* Its own code uses no private attribute, nothing of INTERNAL_HELPERS, and of the product only what PUBLIC names.
* It reaches something that PUBLIC names, in its own code or through the helpers and fixtures of other modules.

Those helpers may use internals, which they need to start a broker in the test's process or to crash it.
"""

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

PRODUCT = re.compile(r"(actors|autoscaler|cluster|kittiwake)(\.\w+)*")
PUBLIC = re.compile(
    r"""
    # The SDK, also by the paths at which its names are defined.
      kittiwake(\..+)? | cluster\.client
    | cluster\.(admin|errors|public|testing\.LocalCluster)(\..+)?
    | cluster\.((client|language|readings|spark)\.)?([A-Z]\w*|connect|connect_sync|parse|latest_per_key)(\..+)?
    | cluster\.(language\.(builder\.F|filter\.(Filter|parse))|readings\.open_readings)(\..+)?
    | cluster\.output\.(errors\.\w+|payloads\.original_payload|reader\.open_log)
    | cluster\.spark\.(find_java|flag|follow|number|read|read_table|register|session|text)
    # The commands, and the functions by which they start a broker and its servers.
    | actors\.(cli\.main|launch\.launch|edge\.broker\.single_process_broker|clients\.admin_client\.open_admin)
    | actors\.web\.site\.Site
    # The names of layers and processes, by which a test scales or crashes them.
    | cluster\.messages\.(CONNECTION_POINT|ACCESS_POINT|MATCHER|EXIT_POINT|Peer|COORDINATOR_PEER)
    # The packets of MQTT.
    | cluster\.mqtt\.(packets|reasons|encoding\.encode|reader\.PacketReader)(\..+)?
    # The configuration, the users and the scaling policy: their sections, and what reads, writes or applies them.
    | cluster\.config\.(\w+\.)?([A-Z]\w*|config_from|load_config|settings_from)(\..+)?
    | cluster\.(users\.(document\.\w+|secrets\.stored_secret)|payloads\.rules\.PayloadRule|uplink\.settings\.\w+)
    | cluster\.(payloads\.reader|mqtt\.payloads)\.PayloadReader
    | actors\.storage\.users_file\.write_users
    | autoscaler\.policy_file\.\w+
    """,
    re.VERBOSE,
)
INTERNAL_HELPERS = re.compile(
    r"""
    # Simulators and benchmarks, which drive the state machines directly, and the tools of the repository.
      tests\.(autoscale|checks|first_frames|formats|sim|docs\.generate|support\.releases)\..+
    | bench\.(?!common\.|fleet\.).+
    # The harnesses of single state machines, and the checks of their data structures.
    | tests\.support\.(autoscaling|clients\.inboxes)\..+
    | tests\.support\.cluster\.(connection_point|coordinator|durable_home|exit_point|peer|views)\..+
    | tests\.support\.cluster\.(contents|index_check)\..+
    """,
    re.VERBOSE,
)
PRIVATE = "a private attribute"


class Code:
    """The top-level definitions of all modules in `tests/`, by their dotted names, and the names that each one uses."""

    def __init__(self, root: Path) -> None:
        self.uses: dict[str, set[str]] = defaultdict(set)
        self.tests: dict[str, str] = {}
        """The dotted name of each test function, by its ID in pytest."""
        for path in sorted(root.glob("tests/**/*.py")):
            if "released" not in path.relative_to(root).parts:
                self._read(path.relative_to(root), ast.parse(path.read_bytes()))

    def _read(self, path: Path, tree: ast.Module) -> None:
        module = ".".join(path.with_suffix("").parts)
        imports = dict(_imports(tree))
        # A name that is not imported is the module's own, or a fixture of a conftest.py above it.
        scopes = [module, *(".".join([*folder.parts, "conftest"]) for folder in path.parents[:-1])]
        for name, origin in imports.items():
            if not path.name.startswith("test_"):
                self.uses[f"{module}.{name}"].add(origin)
        for statement in tree.body:
            used = set()
            for name in _names(statement):
                first, dot, rest = name.partition(".")
                if first in imports:
                    used.add(imports[first] + dot + rest)
                else:
                    used.update(f"{scope}.{first}" for scope in scopes)
            used.update(_by_text(statement))
            for name in _defined_by(statement):
                self.uses[f"{module}.{name}"] |= used
                if path.name.startswith("test_") and name.startswith("test_"):
                    self.tests[f"{path}::{name}"] = f"{module}.{name}"

    def reached(self, name: str, within: str) -> set[str]:
        """Return all names that a definition uses, following the definitions whose names begin with `within`."""
        found, waiting = set(), [name]
        while waiting:
            one = waiting.pop()
            if one not in found:
                found.add(one)
                while one.startswith(within) and "." in one and one not in self.uses:
                    one = one.rpartition(".")[0]  # an attribute counts as the object that has it
                if one.startswith(within):
                    waiting += self.uses.get(one, ())
        return found

    def internals_of(self, test: str) -> list[str]:
        """Return the names that keep a test from being selected."""
        name = self.tests[test]
        own = self.reached(name, within=name.rpartition(".")[0] + ".")
        return sorted(
            one
            for one in own
            if one == PRIVATE
            or INTERNAL_HELPERS.fullmatch(one)
            or (PRODUCT.fullmatch(one) and not PUBLIC.fullmatch(one))
        )

    def is_public(self, test: str) -> bool:
        return not self.internals_of(test) and any(map(PUBLIC.fullmatch, self.reached(self.tests[test], "tests.")))


def _imports(tree: ast.Module) -> Iterator[tuple[str, str]]:
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            yield from ((one.asname or one.name, f"{node.module}.{one.name}") for one in node.names)
        elif isinstance(node, ast.Import):
            for one in node.names:
                package = one.name.partition(".")[0]
                yield (one.asname, one.name) if one.asname else (package, package)


def _defined_by(statement: ast.stmt) -> list[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [statement.name]
    return [one.id for one in ast.walk(statement) if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)]


def _names(node: ast.AST) -> Iterator[str]:
    """Yield the names in the code, each with its attributes, and the parameters, which may be fixtures."""
    attributes = []
    while isinstance(node, ast.Attribute):
        attributes.insert(0, node.attr)
        node = node.value
    if isinstance(node, ast.Name):
        yield ".".join([node.id, *attributes])
    elif isinstance(node, ast.arg):
        yield node.arg
    for child in ast.iter_child_nodes(node):
        yield from _names(child)


def _by_text(statement: ast.stmt) -> Iterator[str]:
    """Yield what the code uses without an import: private attributes, the targets of patches, and the command."""
    for node in ast.walk(statement):
        match node:
            case ast.Attribute(value=ast.Name(id="self")):
                pass
            case ast.Attribute(attr=name) if re.match("_(?!_|replace$|asdict$|fields$|exit$)", name):
                yield PRIVATE
            case ast.Call(func=ast.Attribute(attr="setattr" | "patch"), args=[ast.Constant(value=str(target)), *_]):
                yield target
            case ast.Constant(value=str(text)) if re.search("^kittiwake$|from kittiwake import", text):
                yield "kittiwake"
