"""A project with the only application of Django REST framework that has migrations."""

INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "rest_framework.authtoken"]
