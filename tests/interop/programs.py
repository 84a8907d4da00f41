"""Downloads the clients, and builds their test programs and the broker."""

import os
import pathlib
import shutil
import subprocess
import sys

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parent.parent
CACHE = pathlib.Path(os.environ.get("QUIPU_INTEROP_CACHE", pathlib.Path.home() / ".cache/quipu-interop"))
# Short programs do not benefit from the optimizing compiler or from parallel garbage collection.
SMALL_JVM = ["java", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]


def sh(*command, **options):
    subprocess.run(command, check=True, **options)


def python(*packages, script):
    """Prepares a test program in Python. All of them share one virtual environment."""

    def prepare():
        environment = CACHE / "python"
        if not environment.exists():
            sh(sys.executable, "-m", "venv", environment)
        sh(environment / "bin/pip", "install", "-q", *packages)
        shown = subprocess.run(
            [environment / "bin/pip", "show", packages[0].split("==")[0]], capture_output=True, text=True, check=True
        )
        version = next(line.split()[1] for line in shown.stdout.splitlines() if line.startswith("Version:"))
        return version, [environment / "bin/python", HERE / "python" / script]

    return prepare


def go(folder, module):
    """Prepares a test program in Go."""

    def prepare():
        binary = CACHE / f"go-{folder}"
        sh("go", "build", "-o", binary, ".", cwd=HERE / "go" / folder)
        version = subprocess.run(
            ["go", "list", "-m", "-f", "{{.Version}}", module],
            cwd=HERE / "go" / folder,
            capture_output=True,
            text=True,
            check=True,
        )
        return version.stdout.strip().lstrip("v"), [binary]

    return prepare


def kafkajs():
    """Prepares the test program in JavaScript."""
    folder = CACHE / "kafkajs"
    shutil.copytree(HERE / "js", folder, dirs_exist_ok=True)
    sh("npm", "install", "--silent", "--no-audit", "--no-fund", cwd=folder)
    version = subprocess.run(
        ["node", "-p", "require('kafkajs/package.json').version"], cwd=folder, capture_output=True, text=True, check=True
    )
    return version.stdout.strip(), ["node", folder / "kafkajs.js"]


def kcat():
    """Prepares the test program for kcat."""
    sh("bash", "-c", "source tests/tools.sh && need kcat kcat", cwd=ROOT, stdout=sys.stderr)
    shown = subprocess.run(["kcat", "-V"], capture_output=True, text=True, check=True).stdout
    version = next(line.split()[1] for line in shown.splitlines() if line.startswith("Version "))
    return version, [sys.executable, HERE / "python/kcat.py"]


def jars(pom, folder):
    """Downloads the dependencies of a Maven project into a directory."""
    copy = ["dependency:copy-dependencies", f"-DoutputDirectory={folder}"]
    sh("mvn", "-q", "-B", "-f", HERE / pom, *copy, stdout=sys.stderr)
    version = next(folder.glob("kafka-clients-*.jar")).stem.removeprefix("kafka-clients-")
    return version, folder


def java_project(project):
    """Compiles a directory with a pom.xml. Returns the client's version and the class path."""
    folder = CACHE / project.name
    version, _ = jars(project / "pom.xml", folder / "lib")
    javac = ["javac", "-proc:none", *(f"-J{option}" for option in SMALL_JVM[1:])]
    sh(*javac, "-cp", f"{folder}/lib/*", "-d", folder / "classes", *sorted(project.glob("*.java")))
    return version, f"{folder}/classes:{folder}/lib/*"


def java():
    """Prepares the test program in Java."""
    version, class_path = java_project(HERE / "java")
    return version, ["java", "-cp", class_path, "Main"]


CLIENTS = {
    "kafka-python": python("kafka-python==3.0.13", "python-snappy", "lz4", "zstandard", script="kafka_python.py"),
    "confluent-kafka": python("confluent-kafka", script="confluent.py"),
    "aiokafka": python("aiokafka", "cramjam", script="aio.py"),
    "franz-go": go("franz", "github.com/twmb/franz-go"),
    "sarama": go("sarama", "github.com/IBM/sarama"),
    "segmentio/kafka-go": go("segmentio", "github.com/segmentio/kafka-go"),
    "kafkajs": kafkajs,
    "kafka-clients (Java)": java,
    "kcat": kcat,
}


def prepare(name):
    """Returns the version and the command of a client. If the client is not available, returns the
    result for all of its features and the reason."""
    print(f"{name}…", file=sys.stderr, flush=True)
    try:
        return CLIENTS[name]()
    except subprocess.CalledProcessError as error:
        return "fail", f"the installation failed: {error}"


def binary():
    if "QUIPU" in os.environ:
        return os.environ["QUIPU"]
    sh(ROOT / "tests/debug-build", "quipu")
    return ROOT / "target/debug/quipu"
