"""The tasks of the project in `DJANGO_SETTINGS_MODULE`, for `octopii worker octopii.django.worker`.

Importing this module sets Django up. It finds the tasks of `django.tasks` that the applications, their modules `tasks`
and the URLs import, and the functions with `@octopii.task` in these modules `tasks`.
"""

import os
import sys
from typing import Any

import django
from django.apps import apps
from django.conf import settings
from django.urls import get_resolver
from django.utils.module_loading import autodiscover_modules

from octopii import ConfigError, Task


def _find_tasks() -> list[Task[..., Any]]:
    if not apps.ready:
        django.setup()
    autodiscover_modules("tasks")
    if getattr(settings, "ROOT_URLCONF", None):
        get_resolver().url_patterns  # noqa: B018  (imports the views)
    packages = tuple(f"{app.name}.tasks." for app in apps.get_app_configs())
    modules = [module for name, module in list(sys.modules.items()) if f"{name}.".startswith(packages)]
    tasks = [each for module in modules for each in vars(module).values() if issubclass(type(each), Task)]
    if django.VERSION >= (6, 0):
        from octopii.django.task_backend import find_runners

        tasks += find_runners(os.environ.get("OCTOPII_DJANGO_DATABASE", "default"))
    if not tasks:
        raise ConfigError("the project has no tasks for Octopii: define them in the module tasks of an application")
    return tasks


globals().update({f"task_{number}": task for number, task in enumerate(_find_tasks())})  # where a worker looks
