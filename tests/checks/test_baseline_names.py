"""Every command, option, key, metric and SDK name of the baseline exists, unless the changelog names its removal.

The names are read from the generated reference of the baseline, and from the current one, which another test compares
with the source. Each is written as the changelog must write it: `analyse series --follow`, `processes.busy_cores`,
`subscriptions`, `Client.define` or `Client.define(place)`.
"""

import re

from tests.support import manual
from tests.support.releases import BASELINE, changelog_since_baseline, check_out

TABLE_ROW = r"(?m)^\| `([^`]+)`"


def sections(docs, page):
    """Return the text below each heading in the generated parts of a page and of its topic pages."""
    paths = [docs / f"reference/{page}.md", *docs.glob(f"reference/{page}/*.md")]
    text = "\n".join(path.read_text(encoding="utf-8").partition("<!-- generated:begin -->")[2] for path in paths)
    return re.findall(r"(?ms)^##+ ([^\n]+)\n(.*?)(?=^##+ |\Z)", text)


def commands(docs):
    for heading, text in sections(docs, "commands"):
        command = heading.removeprefix("kittiwake ")
        yield command
        for line in re.findall(r"(?m)^(?:  (-\S+(?: \S+)*)|Also takes (.*))", text):
            yield from (f"{command} {option}" for option in re.findall(r"(?<![\w#-])--?[a-z][\w-]*", "".join(line)))


def keys(docs, page):
    found = dict(sections(docs, page))
    for heading, text in found.items():
        if same := re.search(r"has the same keys as (.*)\.", text):
            text = found[same[1]]
        section = heading.replace("`", "").replace(", type ", ".").removeprefix("Top level")
        yield section
        yield from (f"{section}.{key}".lstrip(".") for key in re.findall(TABLE_ROW, text))


def sdk_names(docs):
    for heading, text in sections(docs, "sdk-api"):
        yield heading
        if signature := re.match(r"(?s)\s*```python\n(.*?)```", text):
            yield from (f"{heading}({name})" for name in re.findall(r"(\w+): ", signature[1]))
        # The fields of a class, and the members that a blocking class shares with its asyncio twin.
        for line in re.findall(r"(?m)^(?:\* (`\w+`):|As in `\w+`: (.*))", text.partition("\n**")[0]):
            yield from (f"{heading}.{name}" for name in re.findall(r"`(\w+)`", "".join(line)))


def names(docs):
    """Return the names in a manual's reference, by page."""
    return {
        "commands": set(commands(docs)),
        "metrics": {name for _, text in sections(docs, "metrics") for name in re.findall(TABLE_ROW, text)},
        "sdk-api": set(sdk_names(docs)),
        **{page: set(keys(docs, page)) for page in ("configuration", "edge", "policies", "users-file")},
    }


def unannounced(former, current, changelog):
    """Return the removed names that the changelog lacks. A removed command, section or class covers its parts."""
    removed = former - current
    announced = set(re.findall(r"`(?:kittiwake[ ._])?([^`]+)`", changelog))
    parents = tuple(name + separator for name in removed for separator in " .(")
    return sorted(name for name in removed - announced if not name.startswith(parents))


def test_every_name_of_the_baseline_exists_or_is_in_the_changelog(tmp_path):
    check_out(BASELINE, tmp_path, ["docs/reference"])
    former, current = names(tmp_path / "docs"), names(manual.DOCS)
    assert {"up --replace", "user add --config", "kittiwake --version"} <= former["commands"]
    assert {"data_directory", "mqtt.port", "mqtt.listeners.tls.certificate"} <= former["configuration"]
    assert {"connect(url)", "Notification.attributes", "BlockingClient.publish"} <= former["sdk-api"]
    assert all(former.values())
    changelog = changelog_since_baseline()
    missing = [f"{page}: `{name}`" for page in former for name in unannounced(former[page], current[page], changelog)]
    assert not missing, "restore these, or give their upgrade steps in docs/changelog.md:\n" + "\n".join(missing)


def test_only_the_whole_name_in_backticks_announces_a_removal():
    former = {"store", "store copy", "store copy --to", "store list", "store list --all", "stop", "stop --now"}
    changelog = "`kittiwake store copy`, `store`, `--all`, stop --now"
    assert unannounced(former, {"store", "store list", "stop"}, changelog) == ["stop --now", "store list --all"]
