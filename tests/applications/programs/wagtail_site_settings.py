"""A site with every application of Wagtail, but without the applications that exist only for its tests."""

from wagtail.test.settings import *  # noqa: F403
from wagtail.test.settings import INSTALLED_APPS as _ALL

INSTALLED_APPS = ["wagtail.users", *(each for each in _ALL if not each.startswith("wagtail.test."))]
AUTH_USER_MODEL = "auth.User"
ROOT_URLCONF = "wagtail.urls"
