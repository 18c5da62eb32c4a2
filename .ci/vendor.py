"""Copies the web pages' libraries from npm into `actors/services/web/page/vendor/`, unchanged, with their licences.

    python3 .ci/vendor.py uplot@1.6.32

There, `package.json` records the versions, for scanners, and the SHA-256 of each file, which a test compares.
"""

import hashlib
import json
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

FOLDER = Path(__file__).parents[1] / "actors" / "services" / "web" / "page" / "vendor"
FILES = {
    "leaflet": {"leaflet.js": "dist/leaflet.js", "leaflet.css": "dist/leaflet.css"},
    "lit-html": {"lit-html.js": "lit-html.js"},
    "supercluster": {"supercluster.js": "dist/supercluster.min.js"},
    "topojson-client": {"topojson-client.js": "dist/topojson-client.min.js"},
    "world-atlas": {"world-atlas.json": "countries-110m.json"},
    "uplot": {"uplot.js": "dist/uPlot.esm.js", "uplot.css": "dist/uPlot.min.css"},
}
"""For each library, the local file names and their paths in the npm package."""


def vendor(library: str, version: str) -> None:
    """Download one version of a library with `npm pack`, and update its files and its entry in package.json."""
    record = json.loads((FOLDER / "package.json").read_text(encoding="utf-8"))
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["npm", "pack", "--silent", f"{library}@{version}"], cwd=folder, check=True)
        with tarfile.open(next(Path(folder).glob("*.tgz"))) as archive:
            for name, path in {**FILES[library], f"{library}.LICENSE.txt": "LICENSE"}.items():
                member = archive.extractfile(f"package/{path}")
                assert member is not None, f"{path} is no file"
                content = member.read()
                (FOLDER / name).write_bytes(content)
                record["sha256"][name] = hashlib.sha256(content).hexdigest()
    record["dependencies"][library] = version
    (FOLDER / "package.json").write_text(json.dumps(record, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def main() -> None:
    for wanted in sys.argv[1:] or [""]:
        library, _, version = wanted.partition("@")
        if library not in FILES or not version:
            sys.exit(f"expected LIBRARY@VERSION, where LIBRARY is one of {', '.join(FILES)}; got {wanted!r}")
        vendor(library, version)


if __name__ == "__main__":
    main()
