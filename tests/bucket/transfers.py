"""Records reach the bucket and return from it over a link that changes bytes or breaks."""

import clients
from checks import check, require
from clients import require_same, write

RECORDS = 60_000
CONNECTION_BYTES = 1_000_000


def run(stage):
    cluster = stage.new_cluster("cluster", **stage.through_proxy)
    writer = clients.producer(cluster, {"batch.size": 65536})
    with check("the store refuses an upload that the link has changed, and gets it again"):
        cluster.create("changed", settings=[])
        write(writer, "changed", range(2000))
        stage.proxy.garble = clients.value(1000)
        cluster.save()
        require(stage.proxy.garble is None, "the proxy has changed no upload")
        cluster.ok("remote", "verify", "--all-bytes")

    cluster.create("large", settings=[])
    records = write(writer, "large", range(RECORDS))
    stage.proxy.connection_bytes = CONNECTION_BYTES
    with check("12 MB are uploaded although each connection breaks after 1 MB"):
        cluster.save()
        require(cluster.figure("large", "pending_bytes") == 0, cluster.status())
    with check("the store copies them for a topic restore, and a consumer reads them over that link"):
        stage.proxy.connection_bytes = None
        cluster.ok("topic", "restore", "large", "--as", "copy")
        stage.proxy.connection_bytes = CONNECTION_BYTES // 10
        require_same(clients.read(cluster, "copy"), records, "records")
