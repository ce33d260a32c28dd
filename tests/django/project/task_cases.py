"""Tests of the backend for `django.tasks`, which `manage.py test` runs."""

import datetime
import time
from contextlib import contextmanager

from django.db import connection, transaction
from django.tasks import default_task_backend, signals, task
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.test import TransactionTestCase
from django.utils import timezone
from shop.models import Order

from octopii import BlockingWorker, JobCancelled
from octopii.django.task_backend import find_runners


@task
def echo(*args, **kwargs):
    return args, kwargs


@task
def decline():
    raise ValueError("the card was declined")


@task(takes_context=True, backend="patient")
async def count_orders(context):
    if context.attempt == 1:
        raise ConnectionError
    return context.task_result.id, await Order.objects.acount()


@task(takes_context=True, priority=3)
def own_priority(context):
    return context.task_result.task.priority


@task(backend="immediate")
def elsewhere():
    pass


def finish(*results):
    """Run a worker until these jobs have finished."""
    deadline = time.monotonic() + 60
    with BlockingWorker(connection.cluster, *find_runners("default")):
        for result in results:
            while not result.is_finished:
                assert time.monotonic() < deadline, result
                time.sleep(0.02)
                result.refresh()


@contextmanager
def recording_signals(result_ids):
    """Yield the statuses that the signals report for some jobs."""
    seen = []

    def record(task_result, **_):
        seen.append((task_result.id, task_result.status))

    statuses = []
    for signal in (signals.task_enqueued, signals.task_started, signals.task_finished):
        signal.connect(record)
    yield statuses
    statuses += [status for result_id, status in seen if result_id in result_ids]


class Tasks(TransactionTestCase):
    def test_a_result(self):
        """It has the arguments, the value, the times and the worker. The job has the name of the function."""
        with recording_signals(ids := []) as statuses:
            result = echo.using(priority=7).enqueue(1, ("a", None), key={"b": 2.5})
            ids.append(result.id)
            finish(result)
        assert statuses == ["READY", "RUNNING", "SUCCESSFUL"]
        found = default_task_backend.get_result(result.id)
        assert found.return_value == [found.args, found.kwargs] == [[1, ["a", None]], {"key": {"b": 2.5}}]
        assert found.enqueued_at <= found.started_at <= found.finished_at
        assert (found.task.func, found.task.priority, found.attempts) == (echo.func, 7, 1)
        assert len(found.id) < 64
        assert connection.cluster.jobs.find("task_cases.echo", result.id) is not None

    def test_a_task_sees_the_priority_of_its_job(self):
        """That may differ from the declared one, and from that of the job before it."""
        results = [own_priority.using(priority=each).enqueue() for each in (None, -100, 0, 100)]
        finish(*results)
        assert [each.return_value for each in results] == [3, -100, 0, 100]

    def test_a_failure(self):
        """The result has the class and the traceback of the exception."""
        with self.assertLogs("django.tasks", "ERROR"), self.assertLogs("octopii.worker", "ERROR"):
            finish(result := decline.enqueue())
        assert (result.status, result.errors[0].exception_class) == ("FAILED", ValueError)
        assert "the card was declined" in result.errors[0].traceback

    def test_an_async_task_with_a_context_and_retries(self):
        """Its second attempt succeeds, and reads the row of its transaction."""
        with transaction.atomic():
            result = count_orders.enqueue()
            Order.objects.create(item="tea")
            self.assertRaisesMessage(TaskResultDoesNotExist, result.id, result.refresh)
        with self.assertLogs("django.tasks", "ERROR"), self.assertLogs("octopii.worker"):
            finish(result)
        assert (result.return_value, result.attempts) == ([result.id, 1], 2)

    def test_results_that_do_not_exist(self):
        """That of a rollback is among them."""
        with transaction.atomic():
            result = echo.enqueue()
            transaction.set_rollback(True)
        for result_id in (result.id, "0" * len(result.id), "", 7):
            self.assertRaisesMessage(TaskResultDoesNotExist, "", default_task_backend.get_result, result_id)

    def test_another_queue_and_a_date(self):
        """The job waits there until its date. If it is cancelled, it has failed."""
        tomorrow = timezone.now().replace(microsecond=0) + datetime.timedelta(days=1)
        later = echo.using(queue_name="mail", run_after=tomorrow).enqueue()
        finish(now := echo.using(queue_name="mail").enqueue())
        job = connection.cluster.jobs.find("task_cases.echo@default.mail", later.id)
        assert (now.status, job.info().queue, job.info().state) == ("SUCCESSFUL", "mail", "delayed")
        assert abs(job.info().due_at - tomorrow) < datetime.timedelta(minutes=1)
        job.cancel()
        later.refresh()
        assert (later.status, later.errors[0].exception_class) == ("FAILED", JobCancelled)

    def test_a_job_that_no_worker_would_know(self):
        """It is refused, because it would wait for ever."""
        self.assertRaisesMessage(InvalidTask, "@task(backend='default')", elsewhere.using(backend="default").enqueue)
        self.assertRaisesMessage(InvalidTask, "QUEUES", count_orders.using(queue_name="any").enqueue)
