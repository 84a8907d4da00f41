"""A bucket that a cluster cannot use is refused with the cause, and without the credentials."""

from checks import check, require
from stores import STORES

SECRETS = [secret for store in STORES.values() for secret in store.secrets]


def require_refusal(cluster, command, *causes):
    done = cluster.quipu(*command)
    printed = done.stdout + done.stderr
    require(done.returncode != 0 and all(cause in printed for cause in causes), printed)
    shown = printed + (cluster.nodes[1].data / "log").read_text()
    for secret in SECRETS:
        require(secret not in shown, f"{secret} is in the message or in the log: {shown}")
    require(cluster.status()["url"] is None, "the cluster has taken the bucket")


def setting(url):
    return ["cluster", "config", f"--set=quipu.bucket.url={url}"]


def restoring(url):
    return ["cluster", "restore", "--from", url]


def run(stage):
    owner, unused = stage.new_cluster("owner"), stage.url_of("unused")
    for name, variables, cause in stage.store.wrong_credentials:
        with check(f"a wrong {name} is refused as a setting and for a restore"):
            cluster = stage.new_cluster(name, url=None, **variables)
            require_refusal(cluster, setting(unused), cause, "credentials")
            require_refusal(cluster, restoring(stage.url), cause, "credentials")
            cluster.kill_all()

    cluster = stage.new_cluster("other", url=None, **stage.through_proxy)
    with check("a missing bucket is refused"):
        require_refusal(cluster, setting(stage.url_of("cluster", "missing")), stage.store.missing_bucket, "create the bucket")
    with check("a prefix without restore points cannot be restored"):
        require_refusal(cluster, restoring(unused), "no restore point")
    with check("the prefix of another cluster is refused, and that cluster keeps it"):
        require_refusal(cluster, setting(stage.url), "belongs to the cluster")
        owner.ok("remote", "save")
    with check("a store that is down is refused, and accepted when it is back"):
        stage.proxy.refuse()
        require_refusal(cluster, setting(unused), "Connection refused")
        stage.proxy.heal()
        cluster.ok(*setting(unused))
        cluster.ok("remote", "save")
