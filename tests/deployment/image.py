"""Builds configs/Containerfile with Buildah, without a container engine or an image registry. It needs root.

A minimal Debian with conda-forge's Python takes the name of the base image, whose tag gives both versions. Commands run
in a chroot, on the host's network.
"""

import re
import shutil
from pathlib import Path

from bench.common.servers import find_program
from tests.support.processes import printed

CERTIFICATES = "/etc/ssl/certs/ca-certificates.crt"
STEP_S = 1500


class Image:
    """The image and one container of it, stored in a folder of their own."""

    def __init__(self, folder: Path) -> None:
        self._buildah = ["buildah", f"--root={folder}/root", f"--runroot={folder}/run", "--storage-driver=vfs"]

    def build(self, context: Path, dockerfile: str, arguments: dict[str, str]) -> None:
        (base,) = set(re.findall(r"^FROM (\S+)", (context / dockerfile).read_text(), re.MULTILINE))
        self._build_base(base)
        options = [f"--build-arg={name}={value}" for name, value in arguments.items()]
        options += ["--isolation=chroot", "--pull-never", f"--file={context / dockerfile}", "--tag=kittiwake"]
        self._call("build", *options, str(context))
        self._call("from", "--pull-never", "--name=broker", "kittiwake")

    def command(self, *words: str, options: tuple[str, ...] = ()) -> list[str]:
        """Return the command that runs a program in the container, as the image's user."""
        return [*self._buildah, "run", "--isolation=chroot", *options, "broker", "--", *words]

    def _build_base(self, name: str) -> None:
        container = self._call("from", "scratch")
        root = self._call("mount", container)
        python, _, suite = name.rpartition(":")[2].split("-")
        packages = "--include=ca-certificates"
        printed([find_program("debootstrap"), "--variant=minbase", packages, suite, root], timeout_s=STEP_S)
        # The files go into the image, but must have the paths at which its processes see them.
        place = [f"--prefix={root}/usr/local", "--relocate-prefix=/usr/local", "--always-copy"]
        wanted = ["--override-channels", "--channel=conda-forge", f"python={python}", "pip"]
        shutil.rmtree(f"{root}/usr/local")  # Debian's empty folders, which micromamba would refuse
        printed([find_program("micromamba"), "create", "--quiet", "--yes", *place, *wanted], timeout_s=STEP_S)
        shutil.copy(CERTIFICATES, root + CERTIFICATES)  # so that pip and uv trust the servers that the host trusts
        environment = ("PATH=/usr/local/bin:/usr/sbin:/usr/bin", "LANG=C.UTF-8", f"PIP_CERT={CERTIFICATES}")
        self._call("config", *(f"--env={one}" for one in (*environment, f"SSL_CERT_FILE={CERTIFICATES}")), container)
        self._call("commit", "--rm", container, name)

    def _call(self, *arguments: str) -> str:
        return printed([*self._buildah, *arguments], timeout_s=STEP_S).strip()
