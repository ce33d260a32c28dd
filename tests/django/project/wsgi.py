"""The application for gunicorn. It uses the database before gunicorn forks, as many applications do."""

import os

from django.apps import apps
from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
application = get_wsgi_application()
apps.get_model("shop.Order").objects.count()
