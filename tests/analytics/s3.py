"""Exports to SeaweedFS, an S3 server that honours conditional writes."""

import contextlib
import pathlib

import guide
import installs
import pyarrow.dataset as ds
import pyarrow.fs
from checks import check, require
from nodes import eventually, free_port
from same_answers import PARTITIONS, PRODUCE, Followers, pieces, require_all_flights
from workspace import TIMEOUT, Workspace

BUCKET = "my-bucket"
KEY, SECRET, REGION = "analyst", "analyst-secret", "us-east-1"
ROUNDS = 4
LISTENERS = [f"{part}.{port}" for part in ["master", "volume", "filer", "s3"] for port in ["port", "port.grpc"]]
SETTINGS = ["-dir=store", "-ip=127.0.0.1", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=64", "-volume.max=100", "-master.telemetry=false"]


def remove_sockets(ports):
    """Removes the Unix sockets that a killed server leaves behind."""
    for port in ports:
        for socket in pathlib.Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
            socket.unlink()


def start_store(workspace, weed):
    """Starts a server with a bucket, and points the workspace at it. Returns a client."""
    ports = {name: free_port() for name in LISTENERS}
    endpoint = f"http://127.0.0.1:{ports['s3.port']}"
    workspace.environment.update(AWS_ACCESS_KEY_ID=KEY, AWS_SECRET_ACCESS_KEY=SECRET, AWS_REGION=REGION, AWS_ENDPOINT_URL=endpoint)
    (workspace.directory / "store").mkdir()
    workspace.callback(remove_sockets, ports.values())
    server = workspace.start("store", weed, "server", "-s3", *SETTINGS, *(f"-{name}={port}" for name, port in ports.items()))
    client = pyarrow.fs.S3FileSystem(access_key=KEY, secret_key=SECRET, region=REGION, endpoint_override=endpoint, allow_bucket_creation=True)

    def accepts_writes():
        require(server.poll() is None, workspace.log(server))
        with contextlib.suppress(OSError):
            client.create_dir(BUCKET)
            # A large object needs a volume, and a new server takes some seconds to create one.
            with client.open_output_stream(f"{BUCKET}/ready") as file:
                file.write(bytes(1 << 20))
            return True

    eventually(accepts_writes, "SeaweedFS did not start", TIMEOUT)
    return client


def follow_with_merges(workspace, client):
    workspace.cluster.new_topic("flights", PARTITIONS)
    followers = Followers(workspace, lambda: ds.dataset(f"{BUCKET}/followed/flights", filesystem=client), "--out", f"s3://{BUCKET}/followed")
    produced = 0
    for at, piece in enumerate(pieces(ROUNDS)):
        workspace.run(*PRODUCE, input=piece)
        produced += piece.count(b"\n")
        followers.restart(at % 2)
        followers.wait_for(produced)
    files = followers.finish()
    require_all_flights(workspace, files)
    require(len(files.files) == PARTITIONS, f"the files were not merged: {files.files}")


def compete(workspace, client):
    # With different sizes, the exporters disagree about the end of each file.
    command = ["quipu", "export", "flights", "--out", f"s3://{BUCKET}/competing", "--file-size"]
    for process in [workspace.start(f"export-{size}", *command, size) for size in ["64KiB", "200KiB"]]:
        workspace.finish(process)
    files = ds.dataset(f"{BUCKET}/competing/flights", filesystem=client)
    require_all_flights(workspace, files)
    require(len(files.files) > PARTITIONS, f"no file reached its size: {files.files}")


def run(binary):
    weed = installs.seaweedfs()
    with Workspace(binary) as workspace:
        client = start_store(workspace, weed)
        with check('the guide\'s section "S3" prints the output that it shows'):
            guide.follow(workspace, "Sample data")
            guide.follow(workspace, "S3")
        with check("two following exporters merge each partition into one object with each flight once, while they are killed"):
            follow_with_merges(workspace, client)
        with check("two exports that run at the same time store each flight once in S3"):
            compete(workspace, client)
