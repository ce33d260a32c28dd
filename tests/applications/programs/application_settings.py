"""The Django settings that `SUITE_SETTINGS` names, with the database of this run."""

import importlib
import os

from suite_settings import ENGINE, TEST_RUNNER  # noqa: F401

_theirs = importlib.import_module(os.environ["SUITE_SETTINGS"])
globals().update({name: value for name, value in vars(_theirs).items() if name.isupper()})

_NAME = os.environ["SUITE_DATABASE"]
DATABASES = {"default": {"ENGINE": ENGINE, "NAME": _NAME, "TEST": {"NAME": _NAME}}}
MEDIA_ROOT = os.path.join(os.environ["TMPDIR"], "media")  # the runs on both databases happen at the same time
