"""Kills the leader of a queue while a Celery worker holds some of its tasks."""

import pathlib
import subprocess
import sys

from endpoint import TIMEOUT, client, running, three_nodes, wait_for

APP = pathlib.Path(__file__).with_name("celery_app.py")
TASKS = 120


def test_no_task_is_lost_when_the_leader_is_killed(tmp_path):
    def done():
        return {int(file.stem) for file in tmp_path.glob("*.done")}

    def app(*arguments):
        return [sys.executable, APP, *map(str, arguments)]

    with three_nodes() as (cluster, environments):
        cluster.wait_until_healthy()
        url = client(environments[1]).create_queue(QueueName="celery", Attributes={"VisibilityTimeout": "10"})["QueueUrl"]
        # Celery would try to create the queue with other attributes at a node that lacks it.
        for node in map(client, environments.values()):
            wait_for(lambda: node.list_queues().get("QueueUrls"), "a node does not know the queue")
        # Another node may win the first election, but it leads only for some seconds.
        leader = wait_for(lambda: cluster.preferred_leader("celery"), "the topic is unknown")
        producer, worker = [env for number, env in environments.items() if number != leader]
        subprocess.run(app("send", 0, TASKS // 2), env=producer, check=True, timeout=TIMEOUT)
        with running(app("worker", "--concurrency", 2), env=worker, cwd=tmp_path):
            wait_for((tmp_path / "paused").exists, "the worker did not start")
            wait_for(lambda: cluster.leaders("celery") == {0: leader}, "another node leads")
            cluster.kill(leader)
            (tmp_path / "resume").touch()
            subprocess.run(app("send", TASKS // 2, TASKS), env=producer, check=True, timeout=TIMEOUT)
            wait_for(lambda: done() == set(range(TASKS)), "tasks are missing")
            sqs, names = client(producer), ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
            wait_for(
                lambda: set(sqs.get_queue_attributes(QueueUrl=url, AttributeNames=names)["Attributes"].values()) == {"0"},
                "tasks were not acknowledged",
            )
