"""The application of test_celery.py. Usage: celery_app.py URL BACKEND COMMAND [OPTION…]"""

import pathlib
import sys
import time

from celery import Celery


def create(url, backend):
    app = Celery("app", broker=url, backend=backend, set_as_current=False)
    app.conf.update(task_acks_late=True, beat_schedule={"tick": {"task": "tick", "schedule": 0.5}})

    @app.task(name="add", shared=False)
    def add(left, right):
        return left + right

    @app.task(name="total", shared=False)
    def total(numbers):
        return sum(numbers)

    @app.task(name="flaky", shared=False, bind=True)
    def flaky(task, failures):
        if task.request.retries < failures:
            raise task.retry(countdown=0.5)
        return task.request.retries

    @app.task(name="hold", shared=False, bind=True)
    def hold(task, name):
        """Runs until the file NAME.released exists."""
        pathlib.Path(f"{name}.started").touch()
        while not pathlib.Path(f"{name}.released").exists():
            time.sleep(0.05)
        return task.request.hostname, task.request.delivery_info["redelivered"]

    @app.task(name="tick", shared=False, ignore_result=True)
    def tick():
        with open("ticks", "a") as ticks:
            ticks.write(".")

    return app


if __name__ == "__main__":
    application = create(*sys.argv[1:3])
    application.set_default()
    application.start(sys.argv[3:])
