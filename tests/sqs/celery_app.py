"""The application of test_celery.py. Usage: celery_app.py send FIRST END | worker [OPTION…]"""

import os
import pathlib
import sys
import time

from celery import Celery

TASKS_BEFORE_PAUSE = 20

app = Celery("app", broker=os.environ["AWS_ENDPOINT_URL"].replace("http:", "sqs:"))
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=10)


@app.task
def work(number):
    while number >= TASKS_BEFORE_PAUSE and not os.path.exists("resume"):
        pathlib.Path("paused").touch()
        time.sleep(0.05)
    pathlib.Path(f"{number}.done").touch()


if sys.argv[1] == "send":
    for number in range(int(sys.argv[2]), int(sys.argv[3])):
        work.delay(number)
else:
    app.worker_main(sys.argv[1:])
