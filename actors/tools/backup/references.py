"""Collects the files that a configuration names, and rewrites its paths so that they point into the backup.

The YAML text is edited in place, so the restored files keep their comments.
"""

import json
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import yaml

from actors.broker.edge.settings import EdgeSettings
from actors.tools.backup.archive import ArchiveWriter, BackupError
from cluster.areas.files import AreaFile, with_arguments
from cluster.config import SHIPPED_OUTLINES, USERS_FILE, Config
from cluster.config.area_files import FILTER_KEYS
from cluster.config.paths import file_keys
from cluster.config.removed import removal_of
from cluster.config.sinks import KAFKA_FILES
from cluster.helpers.files import exists
from cluster.helpers.text_files import EncodingError
from cluster.helpers.yaml_lines import MERGE, decoded_yaml
from cluster.users.editing import LOADER

OUTPUT_FOLDER: Final = "output"
LAKE_FOLDER: Final = "lake"
_RESTORED: Final[dict[str, str | bool | None]] = {
    "users": USERS_FILE,
    "output/path": OUTPUT_FOLDER,
    **dict.fromkeys(("output/endpoint", "output/region", "output/credentials_file", "store/url", "ray/address")),
    "ray/grow": False,
    "pipeline/to": LAKE_FOLDER,
    **dict.fromkeys(("pipeline/endpoint", "pipeline/region", "pipeline/credentials_file", "pipeline/spark")),
}
"""The settings that keep a restored cluster away from the original's users, output, tables, store and machines."""
_CONFIG_PATHS: Final = re.compile(
    "|".join(
        "/".join(keys).replace("*", "[^/]*")
        for keys in (*file_keys(Config), *file_keys(EdgeSettings))
        if keys != ("users",)
    )
)
"""Matches the keys of a configuration, joined by slashes, whose value is a file. The users are added apart."""
_KAFKA_PATHS: Final = re.compile(f"sinks/[^/]*/kafka/options/({'|'.join(KAFKA_FILES)})")
_URL_FILES: Final = re.compile(r"\b(passfile|ssl(?:rootcert|cert|key|crl))=(?!system\b)")  # parameters of libpq
_USERS_PATHS: Final = re.compile(r"tokens/keys|hook/ca")
_POLICY_PATHS: Final = re.compile(r"(\w+/)*interest")
_ANCHOR: Final = re.compile(r"(&\S+\s+)?")  # a value's YAML anchor, which an edit keeps for its aliases
_COMMA: Final = re.compile(r"\s*, *")


class ReferencedFiles:
    """Adds the files that a configuration names to an archive, below `files/`. Missing files go to `notes`."""

    def __init__(self, archive: ArchiveWriter, notes: list[str]) -> None:
        self._archive, self._notes = archive, notes
        self._names: dict[Path, str] = {}  # each added file's name below `files/`

    def config_text(self, text: bytes, source: Path) -> bytes:
        """Add the files that a configuration names, except its users, and return the rewritten configuration."""

        def added(file: AreaFile) -> str:
            return file.argument("files/" + self._add(source, str(file.path)))

        def new_value(keys: str, value: str) -> object:
            if re.fullmatch(FILTER_KEYS, keys):
                return with_arguments(value, source.parent, added)
            if keys == "web/outline" and value in SHIPPED_OUTLINES:
                return value
            if _KAFKA_PATHS.fullmatch(keys):
                if os.path.isfile(path := source.parent / os.path.expanduser(value)) and os.access(path, os.R_OK):
                    return "files/" + self._add(source, str(path))
                if value != "probe":
                    self._notes.append(f"{value}, which a Kafka sink names, is not a readable file, and was left out")
            elif _CONFIG_PATHS.fullmatch(keys):
                value = "files/" + self._add(source, value, _POLICY_PATHS if keys == "autoscaler" else None)
            elif keys not in _RESTORED and keys.endswith("/url"):
                for name in _URL_FILES.findall(value):
                    self._notes.append(f"the file that {name} names in {keys.replace('/', '.')} was left out")
            return _RESTORED.get(keys, value)

        return rewritten(text, source, new_value)

    def add_users(self, path: Path) -> None:
        self._archive.add(USERS_FILE, [self._with_files(path, _USERS_PATHS, "files/")])

    def _with_files(self, path: Path, pattern: re.Pattern[str], prefix: str) -> bytes:
        def new_value(keys: str, value: str) -> object:
            return prefix + self._add(path, value) if pattern.fullmatch(keys) else value

        text = path.read_bytes()
        try:
            return rewritten(text, path, new_value)
        except BackupError as error:  # an unfinished edit must not cost the night's backup
            self._notes.append(f"{error}; the backup has the file as it is")
            return text

    def _add(self, source: Path, value: str, pattern: re.Pattern[str] | None = None) -> str:
        """Add a referenced file to the backup, and return its name in the archive's folder `files/`.

        `value` is the path as written in the file `source`. `pattern` finds further paths inside the referenced file.
        """
        path = source.parent / Path(value).expanduser()
        if path not in self._names:
            taken = {name.casefold() for name in self._names.values()}
            names = (f"{number}-{path.name}" if number > 1 else path.name for number in range(1, len(taken) + 2))
            self._names[path] = name = next(name for name in names if name.casefold() not in taken)
            if exists(path) and path.is_file():
                content = path.read_bytes() if pattern is None else self._with_files(path, pattern, "")
                self._archive.add(f"files/{name}", [content])
            else:
                self._notes.append(f"files/{name} is missing: {source} names {path}, which is not a file")
        return self._names[path]


def with_data_directory(text: bytes) -> bytes:
    """Return the text of a configuration whose own folder holds its data, users and output, wherever it is moved."""
    source = Path("the backup's configuration")
    # An edited backup could name another cluster's output or store, whose data retention would then delete.
    text = rewritten(text, source, _RESTORED.get)
    decoded, root = _parsed(text, source)
    if any(keys == "data_directory" for keys, _ in _scalars(root, "")):
        return rewritten(text, source, lambda keys, old: "." if keys == "data_directory" else old)
    entry = 'data_directory: "."'
    if not isinstance(root, yaml.MappingNode) or not root.value:
        return f"{entry}\n".encode()
    first = root.value[0][0].start_mark  # the position of the first key
    separator = ", " if root.flow_style else "\n" + " " * first.column
    return f"{decoded[: first.index]}{entry}{separator}{decoded[first.index :]}".encode()


def policy_file(config_text: bytes) -> str | None:
    """Return the name in the archive of the scaling policy that a backup's configuration uses."""
    _, root = _parsed(config_text, Path("the backup's configuration"))
    return next((node.value for keys, node in _scalars(root, "") if keys == "autoscaler"), None)


def without_removed_settings(text: bytes) -> bytes:
    """Return the text of a configuration or a scaling policy without the settings that this release has removed."""
    try:
        decoded, root = _parsed(text, Path())
    except BackupError:  # the backup has such a file as it was, and the start reports the error
        return text
    edits = {}
    for name, section in _entries(root):
        entries = _entries(section)
        removed = [(key, value) for key, value in entries if removal_of((name.value, key.value), value.value)]
        for key, value in removed:
            separator = _COMMA.match(decoded, value.end_mark.index) if section.flow_style else None
            # A block without entries would be null, which a policy does not accept as a section.
            rest = "{}" if len(entries) == 1 and not section.flow_style else ""
            edits[key.start_mark.index, separator.end() if separator else value.end_mark.index] = rest
    for (begin, end), rest in sorted(edits.items(), reverse=True):  # backwards, so that positions stay valid
        decoded = decoded[:begin] + rest + decoded[end:]
    return decoded.encode() if edits else text


def _entries(node: Any) -> list[tuple[Any, Any]]:
    return node.value if isinstance(node, yaml.MappingNode) else []


def _parsed(text: bytes, source: Path) -> tuple[str, Any]:
    try:
        decoded = decoded_yaml(text, str(source))
        return decoded, yaml.compose(decoded, Loader=LOADER)
    except EncodingError as error:
        raise BackupError(str(error)) from error
    except yaml.YAMLError as error:
        raise BackupError(f"{source}: not YAML: {error}") from error


def rewritten(text: bytes, source: Path, new_value: Callable[[str, str], object]) -> bytes:
    """Replace each scalar by what `new_value` returns, given the scalar's keys and its value."""
    decoded, root = _parsed(text, source)
    edits = {}  # by position, because several aliases can share one node
    for keys, node in _scalars(root, ""):
        if node.value and not node.tag.endswith(":null") and (value := new_value(keys, node.value)) != node.value:
            edits[node.start_mark.index, node.end_mark.index] = value
    for (begin, end), value in sorted(edits.items(), reverse=True):  # backwards, so that positions stay valid
        anchor, old = _ANCHOR.match(decoded, begin), decoded[begin:end]
        assert anchor is not None, "the pattern matches an empty text"
        decoded = decoded[: anchor.end()] + _quoted(value) + old[len(old.rstrip()) :] + decoded[end:]
    return decoded.encode()


def _scalars(node: Any, keys: str, seen: set[tuple[int, str]] | None = None) -> Iterator[tuple[str, Any]]:
    """Yield the scalar nodes with their keys, joined by slashes. The elements of a list have the list's keys."""
    seen = set() if seen is None else seen
    if (id(node), keys) in seen or keys.count("/") > 4:  # no path lies deeper, and aliases can form cycles
        return
    seen.add((id(node), keys))
    if isinstance(node, yaml.ScalarNode):
        yield keys, node
    elif isinstance(node, yaml.SequenceNode):
        for element in node.value:
            yield from _scalars(element, keys, seen)
    elif isinstance(node, yaml.MappingNode):
        for key, value in node.value:
            name = str(key.value).replace("/", "_").strip()
            yield from _scalars(value, keys if key.tag == MERGE else f"{keys}/{name}".removeprefix("/"), seen)


def _quoted(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
