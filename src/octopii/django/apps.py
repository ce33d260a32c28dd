"""The entry for `INSTALLED_APPS`, which adds the command `octopii_worker`."""

from django.apps import AppConfig


class OctopiiConfig(AppConfig):
    """Without it, the label of the application would be "django"."""

    name = "octopii.django"
    label = "octopii"
