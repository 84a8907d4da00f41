"""Installs the engines and downloads the data into the cache."""

import os
import pathlib
import subprocess
import sys
import tarfile
import tempfile
import threading

import checks
import programs
from programs import ROOT, sh

HERE = pathlib.Path(__file__).resolve().parent
CACHE = programs.CACHE / "analytics"
ENVIRONMENT = CACHE / "python"
PYTHON = ENVIRONMENT / "bin/python"
FLIGHTS_PACKAGE = "vega-datasets@2.11.0"

downloading = threading.Lock()


def pip(*arguments):
    with checks.installing:
        sh(PYTHON, "-m", "pip", "install", "-q", "--disable-pip-version-check", "--no-compile", *arguments)


def enter_environment():
    """Restarts the script in a virtual environment with the packages of requirements.txt."""
    if pathlib.Path(sys.prefix).resolve() == ENVIRONMENT.resolve():
        return
    if not PYTHON.exists():
        sh(sys.executable, "-m", "venv", ENVIRONMENT)
    pip("-r", HERE / "requirements.txt")
    os.execv(PYTHON, [PYTHON, *sys.argv])


def binary():
    if "QUIPU" in os.environ:
        return pathlib.Path(os.environ["QUIPU"]).resolve()
    sh("cargo", "build", "-q", "--release", "--locked", "-p", "quipu", "-p", "quipu-export", cwd=ROOT)
    return ROOT / "target/release/quipu"


def flights():
    """Returns the JSON file with the flights that tests/flights also uses."""
    file = CACHE / f"{FLIGHTS_PACKAGE}-flights.json"
    with downloading, tempfile.TemporaryDirectory(dir=CACHE) as directory:
        if not file.exists():
            checks.succeed("npm", "pack", "--silent", "--ignore-scripts", FLIGHTS_PACKAGE, cwd=directory)
            (package,) = pathlib.Path(directory).glob("*.tgz")
            unpacked = package.with_suffix(".json")
            with tarfile.open(package) as archive:
                unpacked.write_bytes(archive.extractfile("package/data/flights-200k.json").read())
            unpacked.rename(file)
    return file


def seaweedfs():
    """Returns the path of SeaweedFS."""
    script = "source tests/tools.sh && conda_environment seaweedfs=4.18"
    prefix = subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True)
    return pathlib.Path(prefix.strip()) / "bin/weed"
