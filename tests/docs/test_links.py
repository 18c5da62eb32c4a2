"""Links, anchors, cited paths, cited settings and quoted messages in the manual refer to things that exist."""

import ast
import re
from functools import cache

import pytest

from actors.tools.commands.settings import sections
from cluster.config.removed import REMOVED
from docs.site.hooks import anchor
from tests.docs.generate import TOPICS
from tests.docs.links_support import PAGES
from tests.support.manual import DOCS, ROOT, blocks, page

PRODUCT = ("actors", "autoscaler", "cluster")
FOLDERS = (*PRODUCT, "bench", "configs", "tests", ".ci")
FOREIGN = {"node_modules", "released"}
every_page = pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))


@cache
def prose(path):
    """Return a page without its code blocks."""
    return re.sub(r"^```\w*\n.*?^```", "", path.read_text("utf-8"), flags=re.DOTALL | re.MULTILINE)


def links(path):
    found = re.findall(r'\]\(([^)\s]+)\)|src="([^"]+)"', re.sub(r"`[^`\n]+`", "", prose(path)))
    return [link or image for link, image in found if "://" not in link]


def anchors(path):
    """Return the anchors that GitHub derives from a page's headings."""
    headings = re.findall(r"^#+ (.+)", prose(path), re.MULTILINE)
    return {anchor(heading) for heading in headings}


def resolves(link, folder, same_page=None):
    file, _, fragment = link.partition("#")
    target = (folder / file).resolve() if file else same_page
    return target.exists() and (not fragment or fragment in anchors(target))


def source_files(*folders):
    files = (path for folder in folders for path in (ROOT / folder).rglob("*") if not FOREIGN & set(path.parts))
    return [path for path in files if path.suffix in {".py", ".yaml", ".yml", ".js", ".html"}]


@every_page
def test_links_resolve(path):
    assert [link for link in links(path) if not resolves(link, path.parent, path)] == []


@every_page
def test_cited_paths_and_modules_exist(path):
    cited = re.findall(rf"`((?:{'|'.join(FOLDERS)}|docs)/[\w./-]*)`", prose(path))
    assert [name for name in cited if not (ROOT / name).exists()] == []
    modules = re.findall(r"(?:python -m |`(?=bench\.))((?:bench|tests|actors|configs)\.[a-z_.]+)", path.read_text())
    places = {module: ROOT / module.replace(".", "/") for module in modules}
    assert [name for name, place in places.items() if not (place.is_dir() or place.with_suffix(".py").exists())] == []


@pytest.fixture(scope="module")
def keys():
    keys = {section.key: {one.key for one in section.settings} for section in sections()}
    # These are attributes.
    keys["ngsi"] |= {"service", "path", "alteration", "change", "notify", "subscription", "user", "writer"}
    return keys


@every_page
def test_cited_settings_exist(path, keys):
    cited = re.findall(r"`(\w+)\.(\w+)[`:.]", prose(path).partition("<!-- generated:begin -->")[0])
    if path.name == "changelog.md":
        cited = [one for one in cited if one not in {(removed.section, removed.key) for removed in REMOVED}]
    files = {"py", "yaml", "secret", "env", "pem", "key"}
    assert [(section, key) for section, key in cited if section in keys and key not in keys[section] | files] == []


def test_the_index_lists_every_page():
    index = DOCS / "README.md"
    topic_pages = {DOCS / name.removesuffix(".md") / f"{topic.file}.md" for name in TOPICS for topic in TOPICS[name]}
    assert set(DOCS.rglob("*.md")) - {index} - topic_pages == {DOCS / link for link in links(index)}


@pytest.mark.full
def test_the_source_cites_only_pages_that_exist():
    broken = [
        f"{path.relative_to(ROOT)}: {link}"
        for path in [ROOT / "pyproject.toml", *source_files(*FOLDERS)]
        for link in re.findall(r"\b(?:docs/[\w/-]+\.md(?:#[\w-]+)?|[\w/]+/README\.md)", path.read_text("utf-8"))
        if not (resolves(link, ROOT) or resolves(link, DOCS))
    ]
    assert broken == []


@pytest.mark.full
def test_troubleshooting_quotes_real_messages():
    strings = "\n".join(
        node.value
        for path in source_files(*PRODUCT)
        if path.suffix == ".py"
        for node in ast.walk(ast.parse(path.read_text("utf-8")))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    )
    quoted = "".join(blocks(page("how-to/troubleshooting.md"), "text"))
    fragments = [fragment.strip(" `:") for fragment in re.split(r"<\w+>|\n", quoted)]
    assert len(fragments) > 20
    assert [fragment for fragment in fragments if fragment not in strings] == []
