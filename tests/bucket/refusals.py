"""A bucket that a cluster cannot use is refused with the cause, and without the credentials."""

import s3
from checks import check, require
from stage import URL

WRONG_SECRET, TOKEN = "a-wrong-secret", "a-session-token"
UNUSED = f"s3://{s3.BUCKET}/unused"


def require_refusal(cluster, command, *causes):
    done = cluster.quipu(*command)
    printed = done.stdout + done.stderr
    require(done.returncode != 0 and all(cause in printed for cause in causes), printed)
    shown = printed + (cluster.nodes[1].data / "log").read_text()
    for secret in [s3.SECRET, WRONG_SECRET, TOKEN, "Signature="]:
        require(secret not in shown, f"{secret} is in the message or in the log: {shown}")
    require(cluster.status()["url"] is None, "the cluster has taken the bucket")


def setting(url):
    return ["cluster", "config", f"--set=quipu.bucket.url={url}"]


def restoring(url):
    return ["cluster", "restore", "--from", url]


def run(stage):
    owner = stage.new_cluster("owner")
    for name, variables, cause in [
        ("secret", {"AWS_SECRET_ACCESS_KEY": WRONG_SECRET}, "SignatureDoesNotMatch"),
        ("key", {"AWS_ACCESS_KEY_ID": "stranger"}, "InvalidAccessKeyId"),
        ("token", {"AWS_SECRET_ACCESS_KEY": WRONG_SECRET, "AWS_SESSION_TOKEN": TOKEN}, "InvalidAccessKeyId"),
    ]:
        with check(f"a wrong {name} is refused as a setting and for a restore"):
            cluster = stage.new_cluster(name, url=None, **variables)
            require_refusal(cluster, setting(UNUSED), cause, "credentials")
            require_refusal(cluster, restoring(URL), cause, "credentials")
            cluster.kill_all()

    cluster = stage.new_cluster("other", url=None, AWS_ENDPOINT_URL=stage.proxy.endpoint)
    with check("a missing bucket is refused"):
        require_refusal(cluster, setting("s3://missing/cluster"), "NoSuchBucket", "create the bucket")
    with check("a prefix without restore points cannot be restored"):
        require_refusal(cluster, restoring(UNUSED), "no restore point")
    with check("the prefix of another cluster is refused, and that cluster keeps it"):
        require_refusal(cluster, setting(URL), "belongs to the cluster")
        owner.ok("remote", "save")
    with check("a store that is down is refused, and accepted when it is back"):
        stage.proxy.refuse()
        require_refusal(cluster, setting(UNUSED), "Connection refused")
        stage.proxy.heal()
        cluster.ok(*setting(UNUSED))
        cluster.ok("remote", "save")
