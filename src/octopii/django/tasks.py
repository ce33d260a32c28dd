"""The name of the backend for the setting `TASKS`.

Workers, also those of other queues, import the module `tasks` of every application. So this one has to load with Django
5.2 too, which has no `django.tasks`.
"""

import django

if django.VERSION >= (6, 0):
    from octopii.django.task_backend import OctopiiBackend

    __all__ = ["OctopiiBackend"]
