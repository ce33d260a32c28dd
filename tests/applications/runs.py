"""What `make applications` runs of each application. requirements.txt has their versions."""

from dataclasses import dataclass, field


@dataclass(frozen=True)
class Run:
    """One command, which runs once on each database.

    `command` has the arguments of `python -m`. At least `min_count` outcomes have to be passes on SQLite, so that a
    broken run cannot agree with another one. Without `has_three_nodes`, the command starts single nodes by itself.
    """

    name: str
    command: str
    min_count: int
    variables: dict[str, str] = field(default_factory=dict)
    has_three_nodes: bool = False


@dataclass(frozen=True)
class Application:
    """A package. If its tests are not in the wheel, it `needs_source`, and its commands run in that directory."""

    name: str
    runs: list[Run]
    uses_django: bool
    needs_source: bool


def migrations(kind, min_count, settings=None):
    variables = {"DJANGO_SETTINGS_MODULE": "application_settings", "SUITE_SETTINGS": settings} if settings else {}
    return Run("migrations", f"application_migrations {kind}", min_count, variables, has_three_nodes=True)


def scenario(name, min_count):
    return Run("scenario", f"application_scenarios {name}", min_count, has_three_nodes=True)


def library(name, min_count, run_name="scenario"):
    return Run(run_name, f"application_libraries {name}", min_count, has_three_nodes=True)


PYTEST = "pytest -p application_plugin -p no:cacheprovider -q --tb=short --color=no"

WAGTAIL_TESTS = """
    tests.streamfield_migrations tests.test_audit_log tests.test_management_commands tests.test_migrations
    tests.test_page_model tests.test_page_queryset tests.test_page_search tests.test_reference_index
    tests.test_revision_model tests.test_streamfield tests.test_translatablemixin tests.test_workflow
    admin.tests.pages.test_page_search contrib.search_promotions documents.tests.test_search
"""
WAGTAIL = [
    migrations("django", 280, "wagtail_site_settings"),
    Run(
        "tests",
        "django test --settings=application_settings --noinput "
        + " ".join(f"wagtail.{each}" for each in WAGTAIL_TESTS.split()),
        700,
        {"SUITE_SETTINGS": "wagtail.test.settings"},
    ),
]

ALLAUTH_SETTINGS = "tests.projects.regular.settings"
ALLAUTH = [
    migrations("django", 60, ALLAUTH_SETTINGS),
    Run(
        "tests",
        f"{PYTEST} --ds=application_settings tests/apps/account tests/apps/mfa tests/apps/usersessions "
        "tests/apps/socialaccount",
        1_600,
        {"SUITE_SETTINGS": ALLAUTH_SETTINGS},
    ),
]

REST_FRAMEWORK = [
    migrations("django", 25, "rest_framework_settings"),
    Run("tests", f"{PYTEST} --migrations", 1_600, {"DATABASE_URL": "{url}"}),
]

OPTUNA = [
    migrations("optuna", 20),
    scenario("optuna", 18),
    Run(
        "tests",
        f"{PYTEST} tests/storages_tests --ignore=tests/storages_tests/journal_tests "
        "-k '(rdb_tests or test_cached_storage or sqlite) and not (cached_sqlite or grpc) "
        "and (not test_upgrade_ or 0.9.0 or 2.6.0)'",
        110,
    ),
    Run(
        "server-tests",
        f"{PYTEST} tests/storages_tests/test_with_server.py",
        25,
        {"TEST_DB_URL": "{url}"},
        has_three_nodes=True,
    ),
]

# The fixture `app` needs a proxy that is written for Node.js. Without `-c`, pytest would find our own settings.
JUPYTERHUB = [
    migrations("jupyterhub", 25),
    scenario("jupyterhub", 20),
    Run(
        "tests",
        f"{PYTEST} -c /dev/null -o asyncio_mode=auto -o asyncio_default_fixture_loop_scope=module "
        "-o asyncio_default_test_loop_scope=module --rootdir={packages} "
        + " ".join(f"{{packages}}/jupyterhub/tests/test_{each}.py" for each in ("orm", "roles", "user")),
        70,
        {"SUITE_WITHOUT_FIXTURE": "app"},
    ),
]

MLFLOW = [migrations("mlflow", 140), scenario("mlflow", 85)]

PEEWEE = [library("peewee-migrations", 24, "migrations"), library("peewee", 13)]

APPLICATIONS = [
    Application("wagtail", WAGTAIL, uses_django=True, needs_source=False),
    Application("django-allauth", ALLAUTH, uses_django=True, needs_source=True),
    Application("djangorestframework", REST_FRAMEWORK, uses_django=True, needs_source=True),
    Application("optuna", OPTUNA, uses_django=False, needs_source=True),
    Application("jupyterhub", JUPYTERHUB, uses_django=False, needs_source=False),
    Application("mlflow-skinny", MLFLOW, uses_django=False, needs_source=False),
    Application("peewee", PEEWEE, uses_django=False, needs_source=False),
    Application("sqlite-utils", [library("sqlite-utils", 16)], uses_django=False, needs_source=False),
    Application("aiosqlite", [library("aiosqlite", 5)], uses_django=False, needs_source=False),
]
