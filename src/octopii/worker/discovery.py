"""Finds the tasks in the modules that a worker was given."""

import inspect
import sys
from collections.abc import Iterable
from types import ModuleType
from typing import Any, cast

from octopii.jobs.tasks import Task

MAX_DECORATORS = 20
"""Decorators around a function through which a worker looks for a task. An object may wrap itself."""

TaskSource = ModuleType | Task[..., Any]


def find_tasks(sources: Iterable[TaskSource]) -> dict[str, Task[..., Any]]:
    """Return tasks by name. Raises `TypeError` or `ValueError`."""
    tasks: dict[str, Task[..., Any]] = {}
    for source in sources:
        if isinstance(source, ModuleType):
            found = _tasks_in_module(source)
        elif isinstance(source, Task):
            found = [source]
        else:
            raise TypeError(f"a worker takes modules, or functions with @task, not {source!r:.100}")
        for task in found:
            if tasks.setdefault(task.name, task) != task:
                raise ValueError(f"two tasks have the name {task.name}: give one of them @task(name=...)")
    if not tasks:
        raise TypeError("a worker needs tasks: pass their module after the client")
    return tasks


def _tasks_in_module(source: ModuleType) -> list[Task[..., Any]]:
    """Return the tasks among the globals of a module, of its imported modules, and in their classes."""
    inner = [each for name, each in list(sys.modules.items()) if name.startswith(f"{source.__name__}.")]
    modules = {module.__name__: module for module in (source, *inner) if issubclass(type(module), ModuleType)}
    values = [each for module in modules.values() for each in vars(module).values()]
    for cls in [each for each in values if issubclass(type(each), type) and each.__module__ in modules]:
        values += [each.__func__ if type(each) is staticmethod else each for each in vars(cls).values()]
    found = [each for each in values if issubclass(type(each), Task)]  # `isinstance` would evaluate a proxy
    for hidden in filter(None, map(_wrapped_task, values)):
        if hidden not in found and hidden.function.__module__ in modules:
            raise ValueError(f"the task {hidden.name} is inside another decorator; put @task above the others")
    if not found:
        name = source.__name__
        hint = f"; name its modules, such as {name}.tasks, or import them in it" if "__path__" in vars(source) else ""
        raise ValueError(f"the module {name} has no function with @task{hint}")
    return found


def _wrapped_task(value: object) -> Task[..., Any] | None:
    """Return the task that a value is, or that it wraps as `functools.wraps` records it."""
    for _ in range(MAX_DECORATORS):
        if issubclass(type(value), Task):
            return cast(Task[..., Any], value)
        if not callable(value):
            break
        value = inspect.getattr_static(value, "__wrapped__", None)
    return None


def select_queues(tasks: dict[str, Task[..., Any]], queues: str | Iterable[str] | None) -> dict[str, Task[..., Any]]:
    """Return the tasks of some queues, or all. Raises `ValueError`."""
    known = {task.queue for task in tasks.values()}
    chosen = known if queues is None else {queues} if isinstance(queues, str) else set(queues)
    if not chosen or not chosen <= known:
        missing = min(chosen - known, default="")
        raise ValueError(f"no task is in the queue {missing!r}; the queues are {', '.join(sorted(known))}")
    return {name: task for name, task in tasks.items() if task.queue in chosen}
