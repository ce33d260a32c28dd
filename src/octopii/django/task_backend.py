"""The backend for `django.tasks`, which Django has from version 6 on.

Each Django task is a task of Octopii with the name "module.function". Such a task has one queue and one set of options,
so after `using(queue_name=...)` or `using(backend=...)` the name is "module.function@backend.queue".

A job in a transaction has no number before the commit. So the id of a result is a digest of the name, followed by a
random part, and is the idempotency key of its job. It ends with "p" and the priority, which the cluster does not tell a
worker. The ids of jobs that release 1.2 has stored have no such end.
"""

import builtins
import hashlib
import inspect
import os
import secrets
import socket
import sys
import traceback
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.tasks import Task, TaskContext, TaskResult, TaskResultStatus, signals, task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import TASK_MIN_PRIORITY, TaskError
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import autodiscover_modules

import octopii
from octopii.django.jobs import find_database

_TASK_OPTIONS: Final = ("retries", "retry_on", "backoff", "max_backoff", "timeout", "result_ttl", "max_running", "rate")
_DIGEST_CHARACTERS = 16
_RANDOM_BYTES = 14
_ID_CHARACTERS = 48
_STATUSES: Final = {"delayed": "READY", "queued": "READY", "running": "RUNNING", "succeeded": "SUCCESSFUL"}

_declared: Final[dict[str, Task]] = {}
"""The tasks that this process has imported, as `@task` has made them, by "module.function"."""


class OctopiiBackend(BaseTaskBackend):
    """Keeps jobs in the cluster of the alias `OPTIONS["database"]`. The other options are those of `@octopii.task`."""

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._task_options = dict(self.options)
        self.database: str = self._task_options.pop("database", "default")
        if unknown := self._task_options.keys() - _TASK_OPTIONS:
            raise ImproperlyConfigured(
                f'TASKS["{alias}"]["OPTIONS"] has no option {min(unknown)}; it has database, {", ".join(_TASK_OPTIONS)}'
            )
        self._runners: dict[tuple[str, str], octopii.Task[..., Any]] = {}
        self._found: dict[str, tuple[str, Task]] = {}  # by the digest of the name

    def validate_task(self, task: Task) -> None:
        """Check a task, and remember it for the worker. Django calls this for each `@task` and `using`."""
        super().validate_task(task)
        named = getattr(sys.modules.get(task.func.__module__), task.func.__name__, None)
        if isinstance(named, Task) and named.func is task.func:
            _declared[task.module_path] = named
        elif _declared.setdefault(task.module_path, task).func is not task.func:
            _declared[task.module_path] = task

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Make a job. Inside `atomic()`, it is part of the transaction, and has a result only after the commit."""
        self.validate_task(task)
        declared = _declared[task.module_path]
        if not isinstance(declared.get_backend(), OctopiiBackend):
            raise InvalidTask(f"no worker would know {task.module_path}: give it @task(backend={self.alias!r})")
        if task.queue_name not in self._queues(declared):
            raise InvalidTask(
                f'no worker would know the queue {task.queue_name}: add it to TASKS["{self.alias}"]["QUEUES"]'
            )
        name = self._name(declared, task.queue_name)
        result_id = f"{_digest(name)}{secrets.token_hex(_RANDOM_BYTES)}p{int(task.priority) - TASK_MIN_PRIORITY:03}"
        result = self._result(task, result_id, args, kwargs, status=TaskResultStatus.READY, enqueued_at=timezone.now())
        at = task.run_after
        if at is not None and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        if at is not None and at.timestamp() <= 0:
            at = None
        runner = self._runner(name, task).options(priority=int(task.priority), at=at, idempotency_key=result_id)
        find_database(self.database).enqueue(runner, result_id, result.args, result.kwargs)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the state of a job. Raises `TaskResultDoesNotExist`, also when the cluster no longer keeps it."""
        is_id = isinstance(result_id, str) and len(result_id) == _ID_CHARACTERS
        found = self._find_task(result_id[:_DIGEST_CHARACTERS]) if is_id and result_id.isalnum() else None
        job = found and find_database(self.database).cluster.jobs.find(found[0], result_id)
        if not found or not job:
            raise TaskResultDoesNotExist(result_id)
        try:
            info = job.info()
        except octopii.JobNotFound:
            raise TaskResultDoesNotExist(result_id) from None
        status = TaskResultStatus(_STATUSES.get(info.state, "FAILED"))
        result = self._result(
            found[1].using(priority=info.priority),
            result_id,
            info.arguments["args"],
            info.arguments["kwargs"],
            status=status,
            enqueued_at=_for_django(info.enqueued_at),
            started_at=_for_django(info.started_at),
            last_attempted_at=_for_django(info.started_at),
            finished_at=_for_django(info.changed_at) if status in ("SUCCESSFUL", "FAILED") else None,
            errors=_errors(info),
            worker_ids=_worker_ids(info.attempts, info.worker or ""),
        )
        return _with_value(result, info.result)

    def runners(self) -> list[octopii.Task[..., Any]]:
        """Return the tasks for a worker, of all Django tasks that are imported."""
        return [self._runner(name, task) for name, task in self._variants()]

    def _queues(self, declared: Task) -> set[str]:
        return self.queues or {declared.queue_name}

    def _name(self, declared: Task, queue: str) -> str:
        is_as_declared = (declared.backend, declared.queue_name) == (self.alias, queue)
        return declared.module_path + ("" if is_as_declared else f"@{self.alias}.{queue}")  # type: ignore[no-any-return]

    def _variants(self) -> Iterator[tuple[str, Task]]:
        for declared in list(_declared.values()):
            for queue in sorted(self._queues(declared)):
                yield self._name(declared, queue), declared.using(backend=self.alias, queue_name=queue)

    def _find_task(self, digest: str) -> tuple[str, Task] | None:
        if digest not in self._found:
            autodiscover_modules("tasks")
            self._found = {_digest(name): (name, task) for name, task in self._variants()}
        return self._found.get(digest)

    def _result(self, task: Task, result_id: str, args: Any, kwargs: Any, **fields: Any) -> TaskResult:
        unset: dict[str, Any] = dict.fromkeys(("started_at", "finished_at", "last_attempted_at"))
        unset.update(errors=[], worker_ids=[])
        return TaskResult(task=task, id=result_id, args=args, kwargs=kwargs, backend=self.alias, **unset | fields)

    # --- in a worker --------------------------------------------------------------------------------------------------

    def _runner(self, name: str, task: Task) -> octopii.Task[..., Any]:
        def run(result_id: str, args: list[Any], kwargs: dict[Any, Any]) -> Any:
            result = self._start(task, result_id, args, kwargs)
            try:
                value = normalize_json(task.call(*_context(result), *args, **kwargs))
            except Exception as error:
                self._finish(result, None, error)
                raise
            self._finish(result, value, None)
            return value

        async def run_async(result_id: str, args: list[Any], kwargs: dict[Any, Any]) -> Any:
            result = await sync_to_async(self._start)(task, result_id, args, kwargs)
            try:
                value = normalize_json(await task.acall(*_context(result), *args, **kwargs))
            except Exception as error:
                await sync_to_async(self._finish)(result, None, error)
                raise
            await sync_to_async(self._finish)(result, value, None)
            return value

        key = name, task.queue_name
        if key not in self._runners:
            function: Any = run_async if inspect.iscoroutinefunction(task.func) else run
            function.__name__ = task.name  # for errors about its arguments
            self._runners[key] = octopii.task(function, name=name, queue=task.queue_name, **self._task_options)
        return self._runners[key]

    def _start(self, task: Task, result_id: str, args: Any, kwargs: Any) -> TaskResult:
        job, now = octopii.current_job(), timezone.now()
        _, _, priority = result_id.partition("p")
        result = self._result(
            task.using(priority=int(priority) + TASK_MIN_PRIORITY) if priority else task,
            result_id,
            args,
            kwargs,
            status=TaskResultStatus.RUNNING,
            enqueued_at=_for_django(job.enqueued_at),
            started_at=now,
            last_attempted_at=now,
            worker_ids=_worker_ids(job.attempt, f"{socket.gethostname()}:{os.getpid()}"),
        )
        signals.task_started.send(type(self), task_result=result)
        return result

    def _finish(self, result: TaskResult, value: Any, error: Exception | None) -> None:
        if isinstance(error, octopii.Retry):
            return
        status, errors = TaskResultStatus.SUCCESSFUL, []
        if error is not None:
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            status = TaskResultStatus.FAILED
            errors = [TaskError(exception_class_path=path, traceback="".join(traceback.format_exception(error)))]
        finished = replace(result, status=status, finished_at=timezone.now(), errors=errors)
        # The work is done, so a receiver that raises must not change the outcome. Django logs its error.
        signals.task_finished.send_robust(type(self), task_result=_with_value(finished, value))


def find_runners(database: str) -> list[octopii.Task[..., Any]]:
    """Return the tasks for a worker, of all backends that keep their jobs in this database."""
    backends = [each for each in task_backends.all() if isinstance(each, OctopiiBackend) and each.database == database]
    return [runner for backend in backends for runner in backend.runners()]


def _digest(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_CHARACTERS]


def _context(result: TaskResult) -> list[TaskContext]:
    return [TaskContext(task_result=result)] if result.task.takes_context else []


def _for_django(moment: datetime | None) -> datetime | None:
    return moment if moment is None or settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())


def _worker_ids(attempts: int, last: str) -> list[str]:
    """Django counts the attempts by their workers. The cluster knows only the last one."""
    return [*[""] * (attempts - 1), last] if attempts else []


def _errors(info: octopii.JobInfo) -> list[TaskError]:
    """Return the last error. A job that was cancelled, or whose workers have died, has no exception of its own."""
    if info.state == "cancelled":
        return [TaskError(exception_class_path="octopii.JobCancelled", traceback="the job was cancelled")]
    if not info.error:
        return []
    path = info.error_type or "octopii.JobFailed"
    if "." not in path:
        path = f"builtins.{path}" if hasattr(builtins, path) else "octopii.JobFailed"
    return [TaskError(exception_class_path=path, traceback=info.traceback or info.error)]


def _with_value(result: TaskResult, value: Any) -> TaskResult:
    object.__setattr__(result, "_return_value", value)  # as Django's own backends do: the constructor lacks it
    return result
