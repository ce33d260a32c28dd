"""Settings for Django's own tests. `SUITE_ENGINE` names the backend, and `SUITE_RESULTS` a file for the outcomes."""

import json
import os
import unittest

from django.test.runner import DiscoverRunner

ENGINE = os.environ["SUITE_ENGINE"]
DATABASES = {
    alias: {"ENGINE": ENGINE, "TEST": {"NAME": alias if "octopii" in ENGINE else None}, "OPTIONS": {"timeout": 60}}
    for alias in ("default", "other")
}
SECRET_KEY = "for tests"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
USE_TZ = False
TEST_RUNNER = f"{__name__}.Runner"

LEFT_OUT = json.loads(os.environ.get("SUITE_LEFT_OUT", "[]"))
"""Tests that do not run, because their failure would end the transaction of their whole class."""


class Result(unittest.TextTestResult):
    """Writes a line for each outcome at once, so a run that is cut short has results too."""

    def _write(self, test, outcome, error=None):
        with open(os.environ["SUITE_RESULTS"], "a", encoding="utf-8") as file:
            print(json.dumps([test.id(), outcome, "" if error is None else repr(error[1])[:500]]), file=file)

    def addSuccess(self, test):
        super().addSuccess(test)
        self._write(test, "passed")

    def addError(self, test, err):
        super().addError(test, err)
        self._write(test, "failed", err)

    def addFailure(self, test, err):
        super().addFailure(test, err)
        self._write(test, "failed", err)

    def addSubTest(self, test, subtest, err):
        super().addSubTest(test, subtest, err)
        if err is not None:
            self._write(test, "failed", err)


class Runner(DiscoverRunner):
    def get_resultclass(self):
        return Result

    def build_suite(self, *arguments, **options):
        return self.test_suite(each for each in super().build_suite(*arguments, **options) if each.id() not in LEFT_OUT)
