"""Sends the same requests to Quipu and Apache Kafka, as users with the same ACLs.

Both must refuse the same requests with the same error codes. Other errors are not compared, because
most requests are deliberately invalid: they must not change what the next user finds.
"""

import base64
import contextlib
import json
import subprocess

from checks import TIMEOUT, check, client, kafka_jars, require, succeed
from logins import properties
from nodes import eventually, free_port
from programs import ROOT
from secure import SecureCluster, output

REFUSALS = {29, 30, 31, 53}
OPERATIONS = ["Read", "Write", "Create", "Delete", "Alter", "Describe", "DescribeConfigs", "AlterConfigs"]
RESOURCES = {"topic": "t", "group": "g", "transactional_id": "x", "cluster": "kafka-cluster"}

BATCH = base64.b64encode((ROOT / "tests/golden/batch/zstd.batch").read_bytes()).decode()
PARTITIONS = {"Topics": [{"Topic": "t", "Partitions": [{"Partition": 0, "CurrentLeaderEpoch": -1}]}]}
NUMBERS = {"Topics": [{"Topic": "t", "Partitions": [0]}]}
MEMBER = {"Group": "g", "GroupID": "g", "MemberID": "unknown", "MemberEpoch": 5, "Generation": 5}
PRODUCER = {"TransactionalID": "x", "ProducerID": 1 << 40}
GROUPS = {"Groups": ["g"], "GroupIDs": ["g"]}
ACL_FILTER = {"ResourceType": "topic", "ResourceName": "none", "ResourcePatternType": "literal", "Operation": "any", "PermissionType": "any"}
CONFIGS = {"Resources": [{"ResourceType": kind, "ResourceName": name} for kind, name in [("topic", "t"), ("group_config", "g"), ("broker", "1")]]}
NEW_TOPIC = {"Topics": [{"Topic": "t", "NumPartitions": 1, "ReplicationFactor": 1}]}
# The key, the version and the fields of each request, with the names of franz-go.
REQUESTS = {
    "Produce": (0, 9, {"Topics": [{"Topic": "t-missing", "Partitions": [{"Records": BATCH}]}]}),
    "Fetch": (1, 11, PARTITIONS),
    "ListOffsets": (2, 7, PARTITIONS),
    "Metadata": (3, 12, {"Topics": [{"Topic": "t"}, {"Topic": "t-missing"}]}),
    "OffsetCommit": (8, 8, MEMBER | PARTITIONS),
    "OffsetFetch": (9, 8, {"Groups": [{"Group": "g", **NUMBERS}]}),
    "FindCoordinator": (10, 4, {"CoordinatorKeys": ["g"]}),
    "FindCoordinator for a transaction": (10, 4, {"CoordinatorType": 1, "CoordinatorKeys": ["x"]}),
    "JoinGroup": (11, 9, MEMBER),
    "Heartbeat": (12, 4, MEMBER),
    "LeaveGroup": (13, 2, MEMBER),
    "SyncGroup": (14, 4, MEMBER),
    "DescribeGroups": (15, 5, GROUPS),
    "ListGroups": (16, 4, {}),
    "CreateTopics": (19, 7, NEW_TOPIC),
    "DeleteTopics": (20, 5, {"TopicNames": ["t-missing"]}),
    "DeleteRecords": (21, 2, PARTITIONS),
    "InitProducerId": (22, 4, {}),
    "InitProducerId for a transaction": (22, 4, {"TransactionalID": "x"}),
    "OffsetForLeaderEpoch": (23, 4, PARTITIONS),
    "AddPartitionsToTxn": (24, 3, PRODUCER | NUMBERS),
    "AddOffsetsToTxn": (25, 3, PRODUCER | MEMBER),
    "EndTxn": (26, 3, PRODUCER),
    "WriteTxnMarkers": (27, 1, {"Markers": [{"Topics": [{"Topic": "t-missing", "Partitions": [0]}]}]}),
    "TxnOffsetCommit": (28, 3, PRODUCER | MEMBER | PARTITIONS),
    "DescribeAcls": (29, 3, ACL_FILTER),
    "CreateAcls": (30, 3, {"Creations": [ACL_FILTER | {"Principal": "User:x", "Host": "*", "Operation": "all", "PermissionType": "deny"}]}),
    "DeleteAcls": (31, 3, {"Filters": [ACL_FILTER]}),
    "DescribeConfigs": (32, 4, CONFIGS),
    "AlterConfigs": (33, 2, CONFIGS | {"ValidateOnly": True}),
    "DescribeLogDirs": (35, 4, {}),
    "CreatePartitions": (37, 3, {"Topics": [{"Topic": "t", "Count": 1}]}),
    "DeleteGroups": (42, 2, {"Groups": ["g-missing"]}),
    "ElectLeaders": (43, 2, NUMBERS),
    "IncrementalAlterConfigs": (44, 1, CONFIGS | {"ValidateOnly": True}),
    "AlterPartitionReassignments": (45, 0, PARTITIONS),
    "ListPartitionReassignments": (46, 0, {}),
    "OffsetDelete": (47, 0, MEMBER | {"Topics": [{"Topic": "t-missing", "Partitions": [{}]}]}),
    "DescribeClientQuotas": (48, 1, {}),
    "AlterClientQuotas": (49, 1, {"Entries": [{"Entity": [{"Type": "user", "Name": "x"}]}]}),
    "DescribeUserScramCredentials": (50, 0, {"Users": [{"Name": "x"}]}),
    "AlterUserScramCredentials": (51, 0, {"Deletions": [{"Name": "x", "Mechanism": 1}]}),
    "DescribeCluster": (60, 1, {}),
    "DescribeProducers": (61, 0, NUMBERS),
    "DescribeTransactions": (65, 0, {"TransactionalIDs": ["x"]}),
    "ListTransactions": (66, 0, {}),
    "ConsumerGroupHeartbeat": (68, 1, MEMBER | {"SubscribedTopicNames": ["t"]}),
    "ConsumerGroupDescribe": (69, 1, GROUPS),
    "DescribeTopicPartitions": (75, 0, {"Topics": [{"Topic": "t"}]}),
    "ShareGroupHeartbeat": (76, 1, MEMBER | {"SubscribedTopicNames": ["t"]}),
    "ShareGroupDescribe": (77, 1, GROUPS),
    "ShareFetch": (78, 1, MEMBER | {"ShareSessionEpoch": 5}),
    "ShareAcknowledge": (79, 1, MEMBER | {"ShareSessionEpoch": 5}),
    "DescribeShareGroupOffsets": (90, 0, {"Groups": [{"GroupID": "g"}]}),
    "AlterShareGroupOffsets": (91, 0, MEMBER),
    "DeleteShareGroupOffsets": (92, 0, MEMBER),
}
# The known differences: Kafka serves the request for this user, and Quipu refuses it.
STRICTER = {
    "OffsetCommit": "except-Describe-topic",
    "TxnOffsetCommit": "except-Describe-topic",
    "OffsetDelete": "except-Describe-topic",
    "OffsetForLeaderEpoch": "except-Describe-topic",
    "DeleteGroups": "except-Describe-group",
    "DeleteShareGroupOffsets": "except-Describe-group",
    "ElectLeaders": "except-Describe-cluster",
    "AlterPartitionReassignments": "except-Describe-cluster",
    "DeleteTopics": "only-Delete-cluster",
    # Kafka also accepts ClusterAction, the right of its brokers.
    "WriteTxnMarkers": "except-Alter-cluster",
}


def users():
    """Returns the ACLs of each user: none, one right, or all rights but one."""
    everything = [(resource, "all", "allow") for resource in RESOURCES]
    found = {"nothing": []}
    for resource in RESOURCES:
        for operation in ["Write", "Describe"] if resource == "transactional_id" else OPERATIONS:
            found[f"only-{operation}-{resource}"] = [(resource, operation, "allow")]
            found[f"except-{operation}-{resource}"] = [*everything, (resource, operation, "deny")]
    return found


def acl(user, resource, operation, permission):
    pattern = "literal" if resource == "cluster" else "prefixed"
    where = {"ResourceType": resource, "ResourceName": RESOURCES[resource], "ResourcePatternType": pattern}
    return {**where, "Principal": f"User:{user}", "Host": "*", "Operation": operation, "PermissionType": permission}


@contextlib.contextmanager
def apache_kafka(cluster):
    """Runs a broker with the CA and the certificate of the cluster, and yields its address."""
    address, controller, node = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}", cluster.certs / "nodes/node-1"
    settings = cluster.login("SSL").java() | {
        "process.roles": "broker,controller",
        "node.id": 1,
        "controller.quorum.voters": f"1@{controller}",
        "listeners": f"SSL://{address},CONTROLLER://{controller}",
        "listener.security.protocol.map": "SSL:SSL,CONTROLLER:PLAINTEXT",
        "inter.broker.listener.name": "SSL",
        "controller.listener.names": "CONTROLLER",
        "log.dirs": cluster.files / "kafka",
        "offsets.topic.replication.factor": 1,
        "offsets.topic.num.partitions": 1,
        "transaction.state.log.replication.factor": 1,
        "transaction.state.log.min.isr": 1,
        "transaction.state.log.num.partitions": 1,
        "ssl.keystore.location": cluster.new_file((node / "node.key").read_text() + (node / "node.crt").read_text()),
        "ssl.client.auth": "required",
        "ssl.principal.mapping.rules": "RULE:^.*CN=([A-Za-z0-9_-]+).*$/$1/",
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:admin;User:node-1;User:ANONYMOUS",
    }
    java, config = ["java", "-Xmx512m", "-XX:TieredStopAtLevel=1", "-cp", f"{kafka_jars()}/*"], cluster.new_file(properties(settings))
    succeed(*java, "kafka.tools.StorageTool", "format", "-t", "comparison-with-quipuA", "-c", config)
    with subprocess.Popen([*java, "kafka.Kafka", config], stderr=subprocess.DEVNULL) as process:
        try:
            yield address
        finally:
            process.kill()


def error_codes(part):
    """Returns all error codes in a part of a response."""
    if isinstance(part, dict):
        return [part.get("ErrorCode", 0), *error_codes(list(part.values()))]
    return [code for item in part for code in error_codes(item)] if isinstance(part, list) else []


def refusals_of(cluster, address):
    """Returns the codes of the refusals for each user and request."""

    def send(user, *requests):
        lines = "\n".join(json.dumps(dict(zip(["Key", "Version", "Fields"], request))) for request in requests)
        environment = cluster.login("SSL", user).environment() | {"BOOTSTRAP": address}
        done = subprocess.run([*client("franz-go"), "requests"], input=lines, env=environment, capture_output=True, text=True)
        return [error_codes(json.loads(line)) for line in output(done).splitlines()]

    def is_accepted(request):
        with contextlib.suppress(AssertionError):
            return not any(send("admin", request)[0])

    creations = [acl(user, *right) for user, rights in users().items() for right in rights]
    commit = (8, 8, {"Group": "g", **PARTITIONS})
    # A broker that knows the topic has also applied the ACLs before it.
    for request in [(30, 3, {"Creations": creations}), REQUESTS["CreateTopics"], REQUESTS["FindCoordinator"], commit]:
        eventually(lambda: is_accepted(request), f"{address} does not accept request {request[0]}", TIMEOUT)
    return {
        (user, name): sorted(REFUSALS.intersection(codes))
        for user in users()
        for name, codes in zip(REQUESTS, send(user, *REQUESTS.values()), strict=True)
    }


def run(binary):
    with contextlib.closing(SecureCluster(binary)) as cluster, apache_kafka(cluster) as address:
        for user in users():
            cluster.cert("user", user)
        quipu, kafka = refusals_of(cluster, cluster.bootstrap), refusals_of(cluster, address)
    for name in REQUESTS:
        refused = sum(bool(kafka[user, name]) for user in users())
        stricter = STRICTER.get(name)
        note = f"; Quipu also refuses {stricter}" if stricter else ""
        with check(f"{name}: like Kafka, which refuses {refused} of {len(users())} users{note}"):
            require(not stricter or quipu[stricter, name] and not kafka[stricter, name], "the known difference is gone")
            different = [user for user in users() if user != stricter and quipu[user, name] != kafka[user, name]]
            require(not different, [f"{user}: {quipu[user, name]}, Kafka {kafka[user, name]}" for user in different])
