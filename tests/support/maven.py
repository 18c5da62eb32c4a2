"""Fetches Java libraries from Maven Central with `mvn`, which keeps them in its local repository."""

import os
import subprocess
import tempfile
from pathlib import Path

from tests.support.outside import needs_programs

_GOAL = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:build-classpath"
_NAME = "<groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version>"


def jars(*artifacts: str) -> list[str]:
    """Return the JARs of each `GROUP:ARTIFACT:VERSION` and of its dependencies. Skips the test if Maven is missing."""
    needs_programs("mvn")
    wanted = "".join(f"<dependency>{_NAME.format(*one.split(':'))}</dependency>" for one in artifacts)
    project = f"<modelVersion>4.0.0</modelVersion>{_NAME.format('kittiwake', 'tests', 1)}"
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "pom.xml").write_text(f"<project>{project}<dependencies>{wanted}</dependencies></project>")
        command = ["mvn", "--batch-mode", "--quiet", "--strict-checksums", _GOAL, "-Dmdep.outputFile=classpath"]
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"Maven cannot fetch {', '.join(artifacts)}:\n{done.stdout}{done.stderr}"
        return Path(folder, "classpath").read_text().split(os.pathsep)
