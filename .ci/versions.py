"""Try the newest versions of all libraries, and keep them for every checkout if the tests pass.

    python3 .ci/versions.py            # installs the newest, runs .ci/run; if that passes, writes the versions down
    python3 .ci/versions.py --write    # writes down the versions that are installed in this checkout, untried
    python3 .ci/versions.py --lowest DIR    # makes an environment with the lowest allowed versions, to test in

`pyproject.toml` names ranges for those who install the package, and in [tool.uv] one version of each library for those
who work in a checkout: the versions with which the tests have passed. If the tests fail, `pyproject.toml` stays as it
was. The ranges of Ray, psycopg and llvmlite have upper bounds; raise one by hand first to try a newer version.
"""

import argparse
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parent.parent
PROJECT = ROOT / "pyproject.toml"
BEGIN = "# Written by .ci/versions.py: the versions with which the tests have passed.\n"
END = "# Until here by .ci/versions.py.\n"
LINTERS = ("mypy", "ruff", "types-")
"""Development tools that the tests do not run."""


def uv(*arguments: str, text: str | None = None, cwd: Path = ROOT) -> str:
    """Return what a uv command prints; its complaints go to the terminal."""
    done = subprocess.run(["uv", *arguments], cwd=cwd, input=text, stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout


def as_toml(name: str, requirements: list[str]) -> str:
    """Return a list of requirements as a TOML array, one a line."""
    return f"{name} = [\n" + "".join(f'    "{requirement}",\n' for requirement in requirements) + "]\n"


def installed() -> str:
    """Return the part of [tool.uv] that asks for the versions in `uv.lock`."""
    plain = ("--quiet", "--no-annotate", "--no-header")
    exported = uv("export", *plain, "--all-groups", "--all-extras", "--no-hashes", "--no-emit-project")
    libraries = [line.replace(" ; ", "; ") for line in exported.splitlines()]
    project = tomllib.loads(PROJECT.read_text())
    # pyspark comes as source and is built with whatever setuptools is the newest.
    builders = "\n".join([*project["build-system"]["requires"], "setuptools"])
    built_with = uv("pip", "compile", *plain, "--universal", "-", text=builders)
    # Without this uv downloads all of pyspark (0.4 GB) to learn what it needs, also where it is not installed.
    spark = next(line.removeprefix("pyspark==") for line in libraries if line.startswith("pyspark=="))
    command = "import importlib.metadata as m; print(*m.requires('pyspark'), sep='\\n')"
    needs = [line for line in uv("run", "--dev", "python", "-c", command).splitlines() if "extra ==" not in line]
    return (
        as_toml("constraint-dependencies", libraries)
        + as_toml("build-constraint-dependencies", built_with.splitlines())
        + f'\n[[tool.uv.dependency-metadata]]\nname = "pyspark"\nversion = "{spark}"\n'
        + as_toml("requires-dist", needs)
    )


def replaced(project: str, part: str) -> str:
    """Return the text of `pyproject.toml` with another written part."""
    return re.sub(f"(?<={re.escape(BEGIN)}).*(?={re.escape(END)})", lambda _: part, project, flags=re.DOTALL)


def install_lowest(folder: Path) -> None:
    """Install this checkout and the lowest versions of its direct dependencies, with the Python that runs this."""
    project = tomllib.loads(PROJECT.read_text())
    lists = [
        project["project"]["dependencies"],
        *project["project"]["optional-dependencies"].values(),
        project["dependency-groups"]["dev"],
    ]
    wanted = sorted({one for some in lists for one in some if not one.startswith(("kittiwake[", *LINTERS))})
    uv("venv", "--quiet", "--allow-existing", "--python", sys.executable, str(folder))
    # From outside the checkout, where the pinned versions of [tool.uv] do not apply.
    install = ("pip", "install", "--quiet", "--python", str(folder))
    uv(*install, "--upgrade", "--exact", "--resolution", "lowest-direct", *wanted, cwd=folder)
    uv(*install, "--no-deps", "--editable", str(ROOT), cwd=folder)
    print(f"PATH={folder / 'bin'}:$PATH pytest --full")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--write", action="store_true")
    parser.add_argument("--lowest", metavar="DIR", type=Path, help="prints the command that runs the tests there")
    options = parser.parse_args()
    if options.lowest is not None:
        install_lowest(options.lowest.absolute())
        return
    before = PROJECT.read_text()
    if not options.write:
        PROJECT.write_text(replaced(before, ""))
        try:
            uv("lock", "--upgrade")
            subprocess.run([ROOT / ".ci" / "run"], check=True)
        except BaseException as error:
            PROJECT.write_text(before)
            uv("lock")
            if isinstance(error, subprocess.CalledProcessError):
                sys.exit("the newest versions do not pass; pyproject.toml stays as it was")
            raise
    PROJECT.write_text(replaced(PROJECT.read_text(), installed()))
    uv("lock")


if __name__ == "__main__":
    main()
