"""Exporters that follow a topic, and readers of their Parquet files."""

import json
import os
import subprocess
from pathlib import Path

import pyarrow
from pyarrow import parquet

from load.cli import Commands
from node import PATIENCE


class Export(Commands):
    """One process of the new exporter runs through all restarts."""

    name = "export"
    creation, sending = "topic create", "produce"
    process = None

    def create(self):
        super().create()
        self.out = self.cluster.directory / "lake"
        self.log = self.cluster.directory / f"{self.name}.log"
        self.launch()

    def program(self):
        return os.environ["EXPORTER"]

    def launch(self):
        # The exporter both replaces its last file and begins new ones.
        command = f"export {self.name} --follow --interval 1s --merge-below 4KiB".split()
        command += ["--out", self.out, "--broker", self.cluster.brokers]
        with self.log.open("a") as log:
            self.process = subprocess.Popen([self.program(), *command], stdout=log, stderr=log)

    def value(self, number):
        return json.dumps({"number": number})

    def stored(self):
        numbers = []
        for path in self.out.glob(f"{self.name}/*/*.parquet"):
            # The name can pass to a longer file between two reads.
            file = parquet.ParquetFile(pyarrow.BufferReader(path.read_bytes()))
            numbers += file.read(["number"], use_threads=False)["number"].to_pylist()
        return numbers

    def receive(self):
        assert self.process.poll() is None, f"the exporter has ended: {self.log.read_text()}"
        self.account.read_all(self.stored())

    def end(self):
        self.process.terminate()
        self.process.wait(PATIENCE)

    def audit(self):
        self.end()
        super().audit()

    def close(self):
        super().close()
        if self.process:
            self.process.kill()
            self.process.wait()


class RolledExport(Export):
    """The exporter changes its release with the last node, and continues the same files."""

    name = "rolled-export"

    def program(self):
        if self.cluster.nodes[3].process.args[0] == self.cluster.old:
            return str(Path(self.cluster.old).with_name("quipu-export"))
        return super().program()

    def receive(self):
        super().receive()
        if self.process.args[0] != self.program():
            self.end()
            self.launch()
