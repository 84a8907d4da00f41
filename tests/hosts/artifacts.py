"""Builds the image and the package of a version, with the files of its own deploy/."""

import re
import shutil
from dataclasses import dataclass
from pathlib import Path

from shell import REPOSITORY, attempt, sh

PAUSE = """#include <signal.h>
#include <unistd.h>
int main(void) { signal(SIGTERM, _exit); return pause(); }
"""


@dataclass
class Version:
    """A directory with deploy/, and with the context of the image in target/image."""

    root: Path

    @classmethod
    def prepare(cls, root, binary, commit=None):
        context = root / "target/image"
        (context / "data").mkdir(parents=True)
        if commit:
            sh(f"git -C {REPOSITORY} archive {commit} deploy | tar -x -C {root}")
        else:
            shutil.copytree(REPOSITORY / "deploy", root / "deploy")
        sh(f"""
            cd {context}
            strip --strip-debug -o quipu {binary}
            strip --strip-debug -o quipu-export {binary.with_name("quipu-export")}
            install -D -m 644 -t licenses {REPOSITORY}/LICENSE
            cat /usr/share/ca-certificates/mozilla/*.crt >ca-certificates.crt
        """)
        return cls(root)

    def build_image(self, tag):
        context = self.root / "target/image"
        recipe = (self.root / "deploy/Dockerfile").read_text()
        # A static program has no libraries, so its image is exactly the one that ships.
        for library in sorted(set(re.findall(r"/lib\S+\.so\S*", attempt(f"ldd {context}/quipu*").stdout))):
            shutil.copy(library, context)
            recipe += f"COPY {Path(library).name} {library}\n"
        build(context, recipe, f"quipu:{tag}", self.root.parent / f"{tag}.image")

    def build_package(self):
        (self.root / "deploy/build-static").write_text("#!/bin/sh\n# The programs are built.\n")
        sh(f"{self.root}/deploy/package")
        [package] = self.root.glob("target/release-files/*.deb")
        return package


def build_pause_image(directory):
    """Builds the image whose process holds the namespaces of a pod."""
    context = directory / "pause"
    context.mkdir()
    sh(f"cc -static -x c -o {context}/pause -", stdin=PAUSE)
    build(context, 'FROM scratch\nCOPY pause /\nENTRYPOINT ["/pause"]\n', "pause:test", directory / "pause.image")


def build(context, recipe, name, archive):
    """buildah keeps a cache in /var/lib, whatever its options say."""
    store = archive.with_suffix(".store")
    buildah = f"buildah --storage-driver vfs --root {store}/images --runroot {store}/state"
    (context / "Dockerfile").write_text(recipe)
    script = f"""
        mount --types tmpfs tmpfs /var/lib
        {buildah} build --isolation chroot --format docker --tag {name} {context}
        {buildah} push {name} docker-archive:{archive}:docker.io/library/{name}
    """
    sh(script, through=["unshare", "--mount"])
    shutil.rmtree(store)
