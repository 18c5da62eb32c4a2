"""Checks imports: they point one way, state machines do no I/O, and the client has few dependencies.

LAYERS assigns each component to a layer. A component is a top-level package or module of `cluster/`,
or `autoscaler` or `actors`, and may import only from lower layers. Tests and benchmarks may import any layer.

    python -m tests.test_layering        prints each component's dependencies, layer by layer
"""

import ast
import re
import subprocess
import sys
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from cluster.index.kernel.generate import sources

ROOT = Path(__file__).parents[1]
PACKAGES = ("cluster", "autoscaler", "actors")

LAYERS = (
    ("errors", "messages", "quota", "failure_policy"),
    ("helpers", "reservations"),
    ("wire", "health"),
    ("language",),
    ("payloads",),
    ("rules",),
    ("conditions", "interest", "areas"),
    ("view", "index", "metrics", "config", "client", "admin", "mqtt"),
    ("users", "readings", "uplink"),
    ("ngsi", "links", "connection_point", "access_point", "matcher", "exit_point", "coordinator"),
    ("membership", "output", "cluster"),
    ("testing", "spark", "public"),
    ("sdk",),
    ("autoscaler",),
    ("actors",),
)
"""The components of each layer, lowest layer first. `cluster` stands for `cluster/__init__.py`, the public API."""

UPWARD_IMPORTS = {
    ("conditions.running", "endpoints.turns"): "a condition's built-in client is scheduled like any other",
    ("migration.session_receiver", "durable_lifecycle.durable_sessions"): "it creates the session that arrives",
    ("migration.session_receiver", "subscribing.receive_permissions"): "it applies the current permission to it",
}
"""The exceptions to the order in `cluster/connection_point/__init__.py`: a module, what it imports, and why."""

ACTORS_FOLDERS = ("actors.broker", "actors.services", "actors.tools")
ACTORS_UPWARD_IMPORTS = {
    ("broker.supervision.active_coordinator", "tools.lifecycle.cluster_services"): "a detached cluster has services",
    ("broker.startup.replacement", "slice_actor"): "it starts the actors of the replacing cluster",
}
"""The exceptions to the order in `actors/__init__.py`: a module, what it imports, and why."""

EDGES = (
    "cluster.helpers.files",
    "cluster.helpers.resources",
    "cluster.helpers.tls",
    "cluster.client",
    "cluster.public",
    "cluster.sdk",
    "cluster.testing",
    "cluster.readings",
    "cluster.output",
    "cluster.spark",
)
"""The parts of `cluster/` that may use sockets, files or an event loop. The rest is pure logic."""

ACTING = {
    "asyncio",
    "concurrent",
    "datetime",
    "logging",
    "multiprocessing",
    "os",
    "pathlib",
    "queue",
    "random",
    "secrets",
    "select",
    "selectors",
    "signal",
    "socket",
    "socketserver",
    "ssl",
    "subprocess",
    "tempfile",
    "threading",
    "time",
    "uvloop",
    "uuid",
}
"""Modules that bring in a clock, randomness, a file, a thread or a socket."""

ALLOWED = {
    ("autoscaler.explain", "datetime"): "it prints moments that it is given",
    ("autoscaler.periods", "datetime"): "the day of the week of a moment that it is given",
    ("autoscaler.policy_file", "pathlib"): "load_policy reads a file, for those who act",
    ("autoscaler.cron", "datetime"): "the calendar of a time that is handed in",
    ("cluster.admin", "asyncio"): "it waits for the end of an operation; whom it asks is handed in",
    ("cluster.admin", "secrets"): "it chooses the id of a mute",
    ("cluster.admin", "time"): "mutes begin and end by the wall clock, which the coordinator does not have",
    ("cluster.areas.files", "os"): "it looks for the files that a filter names, for those who act",
    ("cluster.areas.files", "pathlib"): "it reads them",
    ("cluster.config.area_files", "pathlib"): "it passes on the configuration's folder, for load_config",
    ("cluster.config.documents", "pathlib"): "read_lines reads a file, for those who act",
    ("cluster.config.limit_alarms", "pathlib"): "it resolves the path of the limits, for load_config",
    ("cluster.config.limits", "pathlib"): "load_limits finds the bundled file, for those who act",
    ("cluster.config.loading", "os"): "load_config looks for files, also in folders that it may not read",
    ("cluster.config.loading", "pathlib"): "load_config resolves paths, for those who act",
    ("cluster.config.sections", "pathlib"): "Config names its directory",
    ("cluster.helpers.duration", "datetime"): "a timedelta that it is given",
    ("cluster.language.replay_clauses", "datetime"): "it parses and prints the times that it is given",
    ("cluster.helpers.installation", "pathlib"): "it names folders, and opens none",
    ("cluster.helpers.log_once", "logging"): "the SDK's hints, on which no result depends",
    ("cluster.helpers.text_files", "pathlib"): "read_text reads a file, for those who act",
    ("cluster.helpers.turns", "asyncio"): "it paces long work for the client and the servers",
    ("cluster.helpers.turns", "time"): "likewise",
    ("cluster.helpers.timestamps", "datetime"): "it parses and formats the timestamps that it is given",
    ("cluster.helpers.repeated_hour.hours", "datetime"): "the offset of a zone at a time that it is given",
    ("cluster.language.values", "datetime"): "it converts the times that it is given",
    ("cluster.language.values", "uuid"): "it converts the UUIDs that it is given",
    ("cluster.language.values", "time"): "the local zone decides only whether it warns",
    ("cluster.rules.spans", "datetime"): "the local calendar of a time that it is given",
    ("cluster.ngsi.syntax", "datetime"): "it parses and prints the dates that it is given",
    ("cluster.users.document", "pathlib"): "read_users reads a file, for those who act",
    ("cluster.users.secrets", "datetime"): "the end of a secret, a moment that the file gives",
    ("cluster.index.kernel.generate", "os"): "numba reads from the environment for which processor it compiles",
    ("cluster.index.kernel.generate", "pathlib"): "a tool for developers that reads sources and writes a file",
    ("cluster.index.kernels", "os"): "compiled code is kept on disk",
    ("cluster.index.kernels", "pathlib"): "compiled code is kept on disk, under a digest of its sources",
    ("cluster.index.kernels", "cluster.helpers.files"): "compiled code is kept on disk",
}

LIGHT = {"aiohappyeyeballs", "msgspec", "msgpack"}
"""The only third-party packages that the client library may import. Only the command line needs click."""

LIGHT_PARTS = (
    "cluster",
    "cluster.client",
    "cluster.wire.codec",
    "cluster.errors",
    "cluster.wire.frames",
    "cluster.rules",
    "cluster.conditions.definition",
    "cluster.language",
    "cluster.messages",
)


def modules() -> dict[str, Path]:
    """Return all modules of the product by name."""
    found = {}
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            parts = list(path.relative_to(ROOT).with_suffix("").parts)
            if parts[-1] == "__init__":
                parts.pop()
            found[".".join(parts)] = path
    return found


MODULES = modules()


def is_part(name: str, of: str) -> bool:
    """Return whether module `name` is `of` or one of its submodules."""
    return name == of or name.startswith(of + ".")


@cache
def imports(name: str, *, at_import: bool = False) -> tuple[str, ...]:
    """Return the fully qualified names that a module imports.

    With `at_import`, skip imports inside functions and under TYPE_CHECKING.
    """
    tree = ast.parse(MODULES[name].read_text(encoding="utf-8"))
    found: list[str] = []
    nodes: list[ast.AST] = [tree]
    for node in nodes:
        typing_only = isinstance(node, ast.If) and "TYPE_CHECKING" in ast.dump(node.test)
        if at_import and (typing_only or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
            continue
        nodes += (child for child in ast.iter_child_nodes(node) if not isinstance(child, ast.expr))
        if isinstance(node, ast.Import):
            found += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{name} has a relative import"
            assert node.module is not None, "an absolute import names its module"
            full_names = [f"{node.module}.{alias.name}" for alias in node.names]
            found += [full if full in MODULES else node.module for full in full_names]
    return tuple(found)


def component(name: str) -> str:
    """Return the component that a module belongs to."""
    parts = name.split(".")
    return parts[1] if parts[0] == "cluster" and len(parts) > 1 else parts[0]


def components() -> dict[str, set[str]]:
    """Return the other components that each component imports from."""
    found: dict[str, set[str]] = {component(name): set() for name in MODULES}
    for name in MODULES:
        found[component(name)] |= {component(target) for target in imports(name) if target in MODULES} - {
            component(name)
        }
    return found


def drawn() -> str:
    """Return a text table of the components and their dependencies, lowest layer first."""
    found = components()
    order = [one for layer in LAYERS for one in layer]
    width = max(map(len, order)) + 2
    return "\n\n".join(
        "\n".join(f"{one:{width}}{', '.join(sorted(found[one], key=order.index)) or '-'}" for one in layer)
        for layer in LAYERS
    )


def test_every_component_is_in_a_layer() -> None:
    assert sorted(one for layer in LAYERS for one in layer) == sorted(components())


def all_imports() -> list[tuple[str, str]]:
    """Return each import as (module, target)."""
    return [(name, target) for name in MODULES for target in imports(name)]


def test_a_component_imports_from_lower_layers_alone() -> None:
    level = {one: number for number, layer in enumerate(LAYERS) for one in layer}
    between = [
        (name, target) for name, target in all_imports() if target in MODULES and component(target) != component(name)
    ]
    assert [(name, target) for name, target in between if level[component(target)] >= level[component(name)]] == []


def test_the_walk_sees_imports() -> None:
    assert "cluster.messages" in set(imports("cluster.connection_point.machine"))
    assert "cluster.matcher.machine" in set(imports("cluster.membership.member"))
    assert "cluster.matcher.machine" not in set(imports("cluster.membership.member", at_import=True))
    assert len(MODULES) > 50


def test_imports_point_one_way() -> None:
    order = (*PACKAGES, "tests", "bench")
    for name, target in all_imports():
        if (top := target.split(".")[0]) in order:
            assert order.index(top) <= order.index(name.split(".")[0]), f"{name} imports {target}"


def upward_imports(package: str, order: list[str]) -> set[tuple[str, str]]:
    """Return the imports within a package that break the order of its files and folders, which has the lowest first."""
    inner = {name: name.removeprefix(f"{package}.") for name in MODULES if name.startswith(f"{package}.")}
    entry = {name: inner[name].split(".")[0] for name in inner}
    assert sorted(order) == sorted(set(entry.values()))
    return {
        (inner[name], inner[target])
        for name in inner
        for target in imports(name)
        if target in inner and order.index(entry[target]) > order.index(entry[name])
    }


@pytest.mark.parametrize("package", ["actors", *ACTORS_FOLDERS])
def test_actors_import_in_the_order_that_their_package_lists(package: str) -> None:
    order = re.findall(r"^    (\w+)(?:\.py|/)  ", MODULES[package].read_text(encoding="utf-8"), re.MULTILINE)
    assert upward_imports(package, order) == (ACTORS_UPWARD_IMPORTS.keys() if package == "actors" else set())


def test_the_connection_point_imports_in_the_order_that_its_package_lists() -> None:
    package = "cluster.connection_point"
    listing, _hooks = MODULES[package].read_text(encoding="utf-8").split("to react to")
    order = re.findall(r"^    (\w+)/?  ", listing, re.MULTILINE)
    assert upward_imports(package, order[::-1]) == UPWARD_IMPORTS.keys()
    assert len(UPWARD_IMPORTS) <= 5, "move a file instead of adding an exception"


@pytest.mark.full
def test_test_modules_share_helpers_through_support_modules() -> None:
    """A test module that others import cannot be split or deleted alone. Only the mutants run other modules' tests."""
    of_a_test = re.compile(
        r"^ *(?:from|import) tests\b(?:[\w.]*\.test_|[\w.]* import (?:\([^)]*|.*)\btest_)", re.MULTILINE
    )
    paths = [path for folder in ("tests", "bench") for path in (ROOT / folder).rglob("*.py")]
    importers = [path for path in paths if of_a_test.search(path.read_text(encoding="utf-8"))]
    assert importers == [ROOT / "tests" / "sim" / "test_mutants.py"]


def test_helpers_of_several_folders_are_in_the_support_folder() -> None:
    """The simulators are programs of their own, which any test may use."""
    folders = {path.parent.name for path in ROOT.glob("tests/*/__init__.py")} - {"support", "sim", "autoscale"}
    importers = {
        path
        for path in ROOT.glob("tests/*/**/*.py")
        for folder in re.findall(r"^ *(?:from|import) tests\.(\w+)", path.read_text(encoding="utf-8"), re.MULTILINE)
        if folder in folders and not path.is_relative_to(ROOT / "tests" / folder)
    }
    assert importers == {ROOT / "tests" / "sim" / "test_mutants.py"}


def test_unit_tests_start_no_server() -> None:
    servers = re.compile(r"\b(store_url|postgres_server|edge_broker|needs_programs|Sockets)\b")
    assert [path for path in ROOT.glob("tests/unit/**/*.py") if servers.search(path.read_text(encoding="utf-8"))] == []


OWN_NAME = re.compile(rf"({'|'.join(PACKAGES)})\.[\w.]*")


def unrelocatable(source: str) -> list[str]:
    """Return the code that would break when the wheel moves the packages, and prefixes only `from ... import`."""
    found = []
    nodes = [ast.parse(source)]
    for node in nodes:
        match node:
            case ast.Call(func=ast.Name("import_own" | "installed_name")):
                continue
            case ast.Call(args=[ast.Name("import_own"), *_]):
                continue
            case ast.Import(names) if any(one.name.split(".")[0] in PACKAGES for one in names):
                found.append(node)
            case ast.Constant(str(text)) if OWN_NAME.fullmatch(text) and text.rstrip(".") in MODULES:
                found.append(node)
            case ast.Call(func=ast.Attribute(attr="getLogger"), args=[ast.Name("__name__")]):
                found.append(node)
            case ast.Subscript(ast.Attribute(path, "parents")) if "__file__" in ast.unparse(path):
                found.append(node)
        nodes += ast.iter_child_nodes(node)
    return [ast.unparse(node) for node in found]


@pytest.mark.full
def test_modules_find_each_other_also_in_a_wheel() -> None:
    """`cluster.helpers.installation` has the replacements."""
    faults = [
        "import cluster.wire",
        "'actors.services.web'",
        "logging.getLogger(__name__)",
        "Path(__file__).parents[2]",
    ]
    assert [unrelocatable(one) for one in faults] == [[one] for one in faults]
    assert unrelocatable("import_module(f'actors.{name}'), import_own(f'actors.{name}')") == ["'actors.'"]
    found = {name: unrelocatable(path.read_text(encoding="utf-8")) for name, path in MODULES.items()}
    assert {name for name, code in found.items() if code} == {
        "cluster.helpers.installation",
        "cluster.index.kernel.generate",  # runs only in a checkout
    }


@pytest.mark.full
def test_no_module_takes_an_unreadable_path_for_a_missing_one() -> None:
    """`cluster.helpers.files.exists` raises where `Path.exists` returns False."""
    of_a_path = re.compile(r"(?<!\])(?<!await history)\.exists\(\)")  # not that of a filter or a history
    callers = {name for name, path in MODULES.items() if of_a_path.search(path.read_text(encoding="utf-8"))}
    assert callers == {"actors.broker.startup.ray_worker"}  # it runs before it can import Kittiwake


def test_only_actors_import_ray() -> None:
    assert [name for name, target in all_imports() if is_part(target, "ray") and not is_part(name, "actors")] == []


def test_what_decides_has_no_clock_socket_or_thread() -> None:
    for name, target in all_imports():
        if not any(is_part(name, acting) for acting in ("actors", *EDGES)):
            is_edge = name != "cluster" and any(is_part(target, edge) for edge in EDGES)
            acts = is_edge or target.split(".")[0] in ACTING
            assert not acts or (name, target) in ALLOWED, f"{name} imports {target}"


def test_exceptions_are_used() -> None:
    for module, target in ALLOWED:
        if module in MODULES:
            assert target in set(imports(module)), f"{module} no longer imports {target}"


def reach(name: str) -> set[str]:
    """Return all modules that importing `name` loads, following the product's own imports transitively."""
    todo, seen = [name], set()
    while todo:
        one = todo.pop()
        if one in seen:
            continue
        seen.add(one)
        if one not in MODULES:
            continue
        # Importing a.b.c runs a and a.b first.
        parts = one.split(".")
        todo += [".".join(parts[:length]) for length in range(1, len(parts))]
        todo += imports(one, at_import=True)
    return seen


@pytest.mark.parametrize("part", LIGHT_PARTS)
def test_a_client_machine_needs_little(part: str) -> None:
    names = [name for name in MODULES if name == part or (part != "cluster" and is_part(name, part))]
    assert names, f"{part} is gone"
    known = {*sys.stdlib_module_names, *LIGHT, *PACKAGES}
    for name in names:
        heavy = {target.split(".")[0] for target in reach(name)} - known
        assert not heavy, f"{name} needs {sorted(heavy)}"


@pytest.mark.full
def test_only_what_is_compiled_needs_the_compiler() -> None:
    compiled = {f"cluster.index.kernel.{name}" for name in sources()}
    for name in MODULES.keys() - compiled:
        assert not {one for one in reach(name) if is_part(one, "numba")}, f"{name} needs numba, which users do not have"


BLOCKER = """
import sys
blocked = {"numpy", "numba", "llvmlite", "ray", "click", "yaml", "uvloop", "sortedcontainers", "pyspark"}
class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name.split(".")[0] in blocked:
            raise ImportError(f"{name} is not installed on a client machine")
sys.meta_path.insert(0, Blocker())
"""


def run_blocked(program: str) -> str:
    """Run Python source with the broker's optional dependencies blocked, and return its output."""
    done = subprocess.run([sys.executable, "-c", BLOCKER + program], capture_output=True, text=True, cwd=ROOT)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_sdk_and_the_language_work_without_the_broker_extras() -> None:
    printed = run_blocked(
        "import cluster\n"
        "print(callable(cluster.connect), callable(cluster.connect_sync))\n"
        "print(cluster.parse('no2 > 40 and lat between 40.38 and 40.45').matches({'no2': 45.0, 'lat': 40.4}))\n"
        "print((cluster.F.no2 > 40).tree == cluster.parse('no2 > 40').tree)\n"
        "from cluster.wire.codec import encode_frame, decode_client_frame\n"
        "from cluster.wire.frames import Pong\n"
        "print(decode_client_frame(encode_frame(Pong())[4:]))\n"
        "import cluster.messages\n"
    )
    assert printed.splitlines() == ["True True", "True", "True", "Pong()"]


def test_importing_the_product_starts_nothing() -> None:
    printed = run_blocked(
        "import threading\nimport cluster\n"
        "print(threading.active_count(), sorted(n for n in sys.modules if n.split('.')[0] in blocked))"
    )
    assert printed.strip() == "1 []"


def test_packages_have_no_cycles() -> None:
    """Packages and top-level modules form no import cycle. Imports within one package are ignored."""

    def unit(name: str) -> str:
        parts = name.split(".")
        folder = parts[: 3 if name.startswith(ACTORS_FOLDERS) else 2]
        return ".".join(folder) if (ROOT / Path(*folder)).is_dir() else name

    edges: dict[str, set[str]] = {}
    for name in MODULES:
        if name in PACKAGES:
            continue  # a top-level __init__ only re-exports
        for target in imports(name, at_import=True):
            if target in MODULES and target not in PACKAGES and unit(target) != unit(name):
                edges.setdefault(unit(name), set()).add(unit(target))
    assert not find_cycle(edges)


def test_modules_have_no_cycles() -> None:
    """Imports under TYPE_CHECKING and inside functions count too: they hide a cycle without removing it."""
    assert not find_cycle({name: set(imports(name)) & MODULES.keys() for name in MODULES})


def find_cycle(edges: dict[str, set[str]]) -> str:
    """Return one cycle of the graph as `a -> b -> a`, or "" if there is none."""
    try:
        TopologicalSorter(edges).prepare()
    except CycleError as error:
        return " -> ".join(reversed(error.args[1]))
    return ""


def test_the_map_shows_who_imports_from_whom() -> None:
    lines = [line.split(maxsplit=1) for line in drawn().splitlines() if line]
    assert [name for name, _ in lines] == [one for layer in LAYERS for one in layer]
    assert dict(lines)["errors"] == "-"
    assert dict(lines)["wire"] == "errors, messages, helpers"


@pytest.mark.full
@pytest.mark.parametrize(
    ("module", "absent"),
    [
        (
            "actors.slice_actor",
            {
                "pyarrow",
                "numba",
                "autoscaler",
                "actors.broker.supervision.active_coordinator",
                "cluster.matcher.machine",
            },
        ),
        ("actors.broker.supervision.active_coordinator", {"pyarrow", "numba", "cluster.matcher.machine"}),
        (
            "actors.coordinator_actor",
            {
                "pyarrow",
                "numba",
                "autoscaler",
                "actors.broker.supervision.active_coordinator",
                "actors.broker.runtime.shell",
                "numpy",
            },
        ),
    ],
)
def test_a_process_loads_what_its_role_needs(module: str, absent: set[str]) -> None:
    """Each unneeded import adds at least 0.1 s or tens of MB to every process started during a failover."""
    program = f"import sys, {module}\nprint(sorted({absent!r} & sys.modules.keys()))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, cwd=ROOT, check=True)
    assert done.stdout.strip() == "[]"


if __name__ == "__main__":
    print(drawn())
