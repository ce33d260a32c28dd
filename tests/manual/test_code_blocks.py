"""Every fenced block of every Markdown page has a test, or a reason why it cannot run.

python        `tests/manual/test_docs.py` runs it as a program
py            `tests/manual/test_manual_pages.py` runs it, if its page is in `IN_ONE_PROCESS`
sh            `tests/integration/test_shell_blocks.py` runs it, except for `NOT_RUN` in `tests/manual/documents.py`
{directive}   `make docs` runs it
all others    need a row in `TESTED_BY`
"""

import re
import shlex
import subprocess
import sys
import tomllib

import pytest

from octopii import Config
from tests.chaos.__main__ import arguments as chaos_arguments
from tests.manual.documents import (
    BLOCKS,
    IN_ONE_PROCESS,
    NOT_RUN,
    ROOT,
    Block,
    blocks,
    can_run,
    parse_blocks,
    runs_in_a_shell,
)

TESTED_BY = {
    "ARCHITECTURE.md": {
        "(7) cli": "test_the_picture_of_the_layers_has_every_package",
        "src/octopii/": "test_the_walk_through_the_tree_passes_every_part",
    },
    "README.md": {
        "INSTALLED_APPS": "test_the_readme_has_the_settings_of_the_page_on_django",
        "kill -9 of node": "test_the_output_of_the_demo_in_the_readme_has_the_words_of_its_code",
        "client.election": "test_the_readme_s_three_processes_serve_its_client",
        "from warehouse import": "test_the_readme_s_three_processes_serve_its_client",
    },
    "examples/metering/README.md": {"ruff check": "test_the_project_passes_its_own_checks"}
    | dict.fromkeys(("octopii dev", "curl", "octopii sql"), "test_the_project_runs_as_its_readme_says"),
    "docs/guide.md": {"banned-api": "test_the_guide_s_lines_for_ruff_find_mistakes_only_in_the_class"},
    "docs/sql.md": {
        "def create_metadata_engine": "test_airflow_hooks_of_the_manual_ignore_the_url_of_the_file",
        "import peewee": "test_libraries_of_the_manual_write_to_the_cluster",
    },
    "docs/workers.md": {
        "def lifespan": "test_a_worker_runs_in_a_lifespan",
        "isolation_scope": "test_sentry_gets_the_exception_and_only_the_data_of_its_job",
    },
    "docs/clients.md": dict.fromkeys(
        ('"greeting", "hello"', "timeout=30", "tls_ca_file"), "test_the_clients_of_the_page_on_clients_connect"
    ),
    "docs/application-tests.md": {
        "command_sequences": "test_the_manual_s_test_of_determinism_passes",
        "import create_app": "test_the_manual_s_test_of_an_application_passes",
        "cache_clear": "test_the_manual_s_fixture_replaces_a_cached_client",
    }
    | dict.fromkeys(("class Stocktaking", "workload=Stocktaking"), "test_the_manual_s_simulation_passes"),
    "docs/django.md": dict.fromkeys(
        ("INSTALLED_APPS", "manage.py octopii_worker", ".restore db", "django.tasks import", "@octopii.task"),
        "test_a_project_moves_in_from_sqlite",
    )
    | {"octopii lock": "test_a_data_migration_runs_once_if_three_hosts_start_together"}
    | {"octopii dev": "test_octopii_dev_runs_a_project", ".backup": "test_a_restore_in_dbshell_removes_newer_rows"},
    "docs/backups.md": dict.fromkeys(
        ("kv put", "--restore s3:", "history s3:", "before.backup"), "test_the_commands_of_the_page_on_backups_work"
    )
    | dict.fromkeys(
        (
            "save /backup/octopii-monday",
            "prune",
            "octopii\nmv ",
            "--restore /backup/octopii",
            "history /var",
            "/before",
        ),
        "test_a_backup_is_restored",
    )
    | {"/backup/survivor": "test_a_new_cluster_continues_with_the_data_of_the_last_node"}
    | {"/backup/archived": "test_an_archive_that_is_newer_than_the_last_node_is_chosen"}
    | {"copy-of-node-1": "test_a_disk_snapshot_is_restored", "before.db": "test_lost_rows_are_copied_from_a_file"}
    | dict.fromkeys(("is_vip", "club:Club"), "test_an_old_backup_is_restored_once_its_migration_has_defaults"),
    "docs/data.md": {".import": "test_a_table_is_filled_from_a_file"}
    | dict.fromkeys(("octopii history", "--until", "Shop.correct"), "test_a_wrong_value_is_traced_and_corrected")
    | dict.fromkeys(("Shop.erase", "filler", "octopii compact", "rm -r"), "test_a_customer_is_erased_under_writes")
    | {"CREATE VIRTUAL": "test_a_new_index_keeps_no_deleted_word", "def purge": "test_an_existing_index_is_purged"},
    "docs/coordination.md": {
        "holders     waiters": "test_the_page_on_coordination",
        "def lifespan": "test_the_parts_of_web_applications_work",
    },
    "docs/http.md": {
        "new EventSource": "test_a_page_follows_keys_through_restarts_and_gaps",
        "proxy_pass": "test_a_page_follows_keys_through_restarts_and_gaps",
    },
    "docs/status.md": {
        "scrape_configs": "test_prometheus_reads_what_the_page_on_metrics_shows",
        "histogram_quantile": "test_prometheus_reads_what_the_page_on_metrics_shows",
    },
    "docs/jobs.md": {
        "oldest  workers": "test_the_page_on_jobs",
        "raise Retry": "test_the_task_of_the_manual_decides_about_its_retries",
    },
    "docs/kubernetes.md": dict.fromkeys(("issuerRef", "modules:"), "test_the_commands_of_the_page_work"),
    "docs/operations.md": {
        "certs init --dir": "test_three_nodes_are_deployed_with_tls",
        "members = [": "test_three_nodes_are_deployed_with_tls",
        "export OCTOPII_CLUSTER": "test_three_nodes_are_deployed_with_tls",
        "host 3\nsystemctl start": "test_a_lost_disk_and_a_lost_host_are_replaced",
        "4   10.0.0.3:5001": "test_a_lost_disk_and_a_lost_host_are_replaced",
        "--cacert certs/": "test_another_supervisor_waits_until_a_node_is_ready",
        "member remove 10.": "test_a_lost_disk_and_a_lost_host_are_replaced",
        "sed -i": "test_planned_work_goes_by_the_recipes",
        "status --cluster": "test_three_nodes_are_deployed_with_tls",
        "issue node-4": "test_planned_work_goes_by_the_recipes",
        "member set 10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001\n": "test_a_member_list_grows_and_shrinks",
        ",10.0.0.4:5001": "test_a_member_list_grows_and_shrinks",
    },
    "docs/other-ways.md": {
        "deploy pause": "test_commands_change_at_one_index_and_callers_only_wait",
        "[peers]": "test_the_settings_file_is_one",
        "member replace": "test_a_node_is_replaced",
        "member add": "test_a_node_is_added_and_another_one_leaves",
        "member leave": "test_a_node_is_added_and_another_one_leaves",
        "member remove 4": "test_a_node_is_added_and_another_one_leaves",
    },
    "docs/monitoring.md": {
        "octopii status": "test_three_nodes_are_deployed_with_tls",
        "disk free": "test_three_nodes_are_deployed_with_tls",
        "INFO node 1": "test_the_log_output_on_the_page_has_the_words_of_the_code",
        "octopii serve": "test_the_routes_of_the_status_page_can_be_called",
        "curl": "test_the_routes_of_the_status_page_can_be_called",
        "otel.instrument": "test_the_first_example_of_the_manual_uses_the_global_provider",
        "POST /orders": "test_opentelemetry_instrument_traces_greenlets_and_child_processes",
        "uvicorn shop": "test_opentelemetry_instrument_traces_greenlets_and_child_processes",
    },
    "docs/halted-node.md": {
        "differs from the receipt": "test_the_status_of_a_halt_is_that_of_the_page",
        "=--accept-replay --on-divergence": "test_a_resync_keeps_the_acknowledged_result",
        "1\nsystemctl stop": "test_a_cluster_without_its_old_code_recovers",
    }
    | dict.fromkeys(("--skip-entry", "--every-node"), "test_a_command_that_stops_a_replica_can_be_skipped")
    | dict.fromkeys(
        (
            "previous/price.txt",
            "3\nsed -i",
            "/\nsed -i",
            "3\nsystemctl stop",
            "=--on-divergence",
        ),
        "test_a_choice_leads_to_the_results_that_the_page_states",
    ),
    "docs/deploy.md": dict.fromkeys(
        ("active on nodes 1, 2", "stands by on node 1"), "test_the_page_shows_a_real_deploy"
    )
    | dict.fromkeys(
        ("octopii check", "3\ncp inventory.py", "2\ncp inventory.py", "1\ncp inventory.py", "3\ncp previous/"),
        "test_a_deploy_and_its_reversal_go_by_the_recipes",
    )
    | {"before.snap": "test_a_rehearsal_on_a_backup_shows_the_migrated_state"}
    | {"1\ncp previous/": "test_a_cluster_without_its_old_code_recovers"}
    | dict.fromkeys(
        ("--program", "--state-machine inventory:Inventory\n", "--renamed-from"),
        "test_a_class_is_added_named_and_renamed",
    ),
    "docs/index.md": {"# flags.py": "test_the_parts_of_web_applications_work"},
    "docs/security.md": {
        "pkcs12": "test_a_browser_s_certificate_opens_the_view_of_the_state_machine",
        "revoke node-3": "test_a_leaked_key_is_replaced_and_expired_certificates_are_renewed",
        "certs renew": "test_a_leaked_key_is_replaced_and_expired_certificates_are_renewed",
    }
    | dict.fromkeys(("certs show", "node-9", "revoke client-web"), "test_planned_work_goes_by_the_recipes")
    | {
        "tls_clients =": "test_the_settings_for_another_authority_are_valid",
        "--no-block": "test_tls_is_turned_on_in_a_running_cluster",
        "both.pem": "test_the_authority_is_rotated",
    },
    "docs/internals/simulation.md": {
        "seed 0, profile": "test_the_story_in_the_page_on_simulation_is_such_as_its_program_tells",
    },
    "docs/tables.md": {"CREATE TABLE new_orders": "test_scripts_in_files_replace_a_table"},
    "docs/tutorial.md": {
        "import pytest": "test_the_tutorial_can_be_typed",
        "seats belong to bob": "test_the_tutorial_can_be_typed",
    },
    "docs/develop.md": dict.fromkeys(
        ("class Shop", "Flask(__name__)"), "test_the_flask_application_of_the_page_follows_edits"
    ),
}
"""For each page: words that only one of its blocks has, and the test that reads this block."""

COMMANDS = [command for block in BLOCKS for command in block.commands]


def is_covered(block: Block) -> bool:
    """Whether a test takes care of this block."""
    return (
        block.language in ("python", "{eval-rst}", "{include}", "{toctree}")
        or (block.language == "py" and block.page in IN_ONE_PROCESS)
        or runs_in_a_shell(block)
        or (block.language == "sh" and not any(map(can_run, block.commands)))
        or any(words in block.text for words in TESTED_BY.get(block.page, ()))
    )


def test_every_block_has_a_test() -> None:
    """No block is left out."""
    missing = [str(block) for block in BLOCKS if not is_covered(block)]
    assert missing == [], "mark these blocks as python or sh, or write a test for each and add it to TESTED_BY"


@pytest.mark.parametrize("text", ["```\nls\n```", "```sh\nls\n```", "~~~toml\na = 1\n~~~", "- a\n  ```py\n  1\n  ```"])
def test_a_block_without_a_test_is_noticed(text: str) -> None:
    """Its fence and its place do not matter."""
    (block,) = parse_blocks("docs/operations.md", text)
    assert not is_covered(block)


@pytest.mark.slow
def test_the_tables_name_what_exists() -> None:
    """Each row of `TESTED_BY` has exactly one block and a test, and each row of `NOT_RUN` has a command."""
    tests = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("tests/**/test_*.py"))
    for page, rows in TESTED_BY.items():
        for words, test in rows.items():
            assert sum(block.page == page and words in block.text for block in BLOCKS) == 1, (page, words)
            assert f"\ndef {test}(" in tests, test
    assert [start for start in NOT_RUN if not any(re.match(start, command) for command in COMMANDS)] == []


def test_commands_that_cannot_run_are_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    """The shell can parse them, and their targets, options, extras and units exist."""
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
    for command in sorted({command for command in COMMANDS if not can_run(command)}):
        subprocess.run(["sh", "-n", "-c", command], check=True)
        program, *words = shlex.split(command)
        if program == "make":
            assert f"\n{words[0]}:" in (ROOT / "Makefile").read_text(encoding="utf-8"), command
            if words[0] == "chaos":
                monkeypatch.setattr(sys, "argv", ["chaos", *shlex.split("".join(words[1:]).removeprefix("ARGS="))])
                chaos_arguments()
        elif program == "systemctl":
            assert (ROOT / f"deploy/{words[-1]}.service").exists(), command
        elif program.endswith("pip"):
            assert set(re.findall(r"[\[,](\w+)", command)) <= set(extras), command


def test_the_picture_of_the_layers_has_every_package() -> None:
    """No package below src/octopii is missing."""
    packages = {path.parent.name for path in ROOT.glob("src/octopii/*/__init__.py")}
    assert packages <= set(blocks("ARCHITECTURE.md", "")[0].split())


def test_the_log_output_on_the_page_has_the_words_of_the_code() -> None:
    """The words between the numbers of each line are in the code of the replica."""
    code = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("src/octopii/replica/**/*.py"))
    (output,) = [text for text in blocks("docs/monitoring.md", "text") if " INFO " in text]
    parts = [part.strip() for line in output.splitlines() for part in re.split(r"[\d.:;]+", line.split(": ", 1)[1])]
    assert [part for part in parts if part not in code] == []


def test_the_output_of_the_demo_in_the_readme_has_the_words_of_its_code() -> None:
    """The words between the numbers of each line are in the program of the demo."""
    code = (ROOT / "examples/demo/kill_the_leader.py").read_text(encoding="utf-8")
    (output,) = blocks("README.md", "text")
    parts = [part.strip() for part in re.split(r"[\d.]+ s  |\d[\d,.]*|\n", output)]
    assert [part for part in parts if part not in code] == []


def test_the_readme_has_the_settings_of_the_page_on_django() -> None:
    """The test of that page runs a project with them."""
    (settings,) = [text for text in blocks("README.md", "py") if "INSTALLED_APPS" in text]
    assert settings in blocks("docs/django.md", "py")


def test_the_settings_for_another_authority_are_valid() -> None:
    """A node with TLS accepts them."""
    files = "".join(f'tls_{name}_file = "{name}.pem"\n' for name in ("ca", "certificate", "key"))
    config = Config.from_toml(files + blocks("docs/security.md", "toml")[0])
    assert (list(config.tls_node_names), config.tls_clients["app.shop"]) == (["*.octopii.shop.svc"], "write")
