"""A real Prometheus scrapes a cluster of three, with the configuration and the alerts of `deploy/`."""

import contextlib
import json
import shutil
import signal
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import yaml  # type: ignore[import-untyped]

from octopii import BlockingClient
from octopii.http.job_reader import JobReport
from octopii.http.metrics import _job_metrics
from tests.cli.processes import octopii
from tests.http.requests import request
from tests.integration.software import require
from tests.manual.documents import blocks
from tests.node.cluster import free_addresses
from tests.support.processes import Server, running_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"

SCRAPE_SECONDS = 30.0


wait_for_scrape = partial(wait_until, seconds=SCRAPE_SECONDS, pause=0.2)
"""Wait for Prometheus, which scrapes once a second."""


def value_of(url: str, expression: str) -> float | None:
    """Evaluate an expression; None if it has no value yet."""
    try:
        found: list[Any] = request(url, f"/api/v1/query?query={quote(expression)}").json["data"]["result"]
    except (ConnectionError, KeyError, json.JSONDecodeError):  # it is still starting
        return None
    return float(found[0]["value"][1]) if found else None


def alerts_of(url: str) -> dict[str, str]:
    """Return the state of each alert that Prometheus has evaluated without an error, by name."""
    groups = request(url, "/api/v1/rules").json["data"]["groups"]
    return {rule["name"]: rule["state"] for group in groups for rule in group["rules"] if rule["health"] == "ok"}


def write_settings(directory: Path, targets: list[str], *, authority: Path | None = None) -> Path:
    """Copy the configuration, with other targets, and with scrapes and evaluations every second.

    With an authority, the lines for TLS are used.
    """
    text = (DEPLOY / "prometheus.yml").read_text(encoding="utf-8")
    if authority is not None:
        text = text.replace("    # ", "    ").replace("/etc/octopii/ca.pem", str(authority))
    settings = yaml.safe_load(text)
    settings["global"] = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    settings["scrape_configs"][0]["static_configs"] = [{"targets": targets}]
    shutil.copy(DEPLOY / "alerts.yml", directory)
    path = directory / "prometheus.yml"
    path.write_text(yaml.safe_dump(settings), encoding="utf-8")
    return path


@contextlib.contextmanager
def prometheus(directory: Path, settings: Path) -> Iterator[str]:
    """Run Prometheus until the end of the block; yields its URL."""
    [address] = free_addresses(1)
    command = [require("prometheus"), f"--config.file={settings}", f"--storage.tsdb.path={directory / 'prometheus'}"]
    with (directory / "prometheus.log").open("wb") as log:
        process = subprocess.Popen([*command, f"--web.listen-address={address}"], stdout=log, stderr=log)
    try:
        yield f"http://{address}"
    finally:
        process.terminate()
        process.wait()


def test_prometheus_scrapes_a_node_with_tls(tmp_path: Path) -> None:
    """It accepts the node's certificate for the node's address, and needs none of its own."""
    [address] = free_addresses(1)
    certs = tmp_path / "certs"
    octopii("certs", "init", "--dir", certs)
    octopii("certs", "issue", "node-1", "--host", "127.0.0.1", "--dir", certs)
    (tmp_path / "node.toml").write_text(
        f'tls_ca_file = "{certs}/ca.pem"\n'
        f'tls_certificate_file = "{certs}/node-1.pem"\n'
        f'tls_key_file = "{certs}/node-1.key"\n'
    )
    options = ["--config", tmp_path / "node.toml", "--bind", "127.0.0.1:0", "--http", address, "--initial-leader"]
    server = Server(options, tmp_path / "log", cwd=tmp_path)
    try:
        server.start()
        with prometheus(tmp_path, write_settings(tmp_path, [address], authority=certs / "ca.pem")) as url:
            wait_for_scrape(lambda: value_of(url, "octopii_is_leader") == 1, "Prometheus reaches the node")
    finally:
        server.close()


def test_prometheus_scrapes_every_node(tmp_path: Path) -> None:
    """All three targets are up, exactly one leads, and the commands of a client appear in the counters.

    No alert fires in a healthy cluster. When a node is killed, its alert begins; when all are, a critical one.
    """
    promtool = require("promtool")
    with running_cluster(tmp_path, has_http=True) as cluster:
        for url in cluster.urls.values():
            checked = subprocess.run(
                [promtool, "check", "metrics"], input=request(url, "/metrics").body, capture_output=True, check=False
            )
            assert (checked.returncode, checked.stdout + checked.stderr) == (0, b"")
        targets = [url.removeprefix("http://") for url in cluster.urls.values()]
        with prometheus(tmp_path, write_settings(tmp_path, targets)) as server:
            wait_for_scrape(lambda: value_of(server, 'sum(up{job="octopii"})') == 3, "Prometheus reaches all nodes")
            wait_for_scrape(lambda: value_of(server, "sum(octopii_is_leader)") == 1, "one node leads")
            with BlockingClient(cluster.cluster) as client:
                for _ in range(10):
                    client.propose(b"SET a b")
            applied = "min(octopii_applied_commands_total)"
            wait_for_scrape(lambda: value_of(server, applied) == 10, "all nodes have applied the commands")
            assert value_of(server, 'sum(octopii_commands_total{outcome="succeeded"})') == 10
            rules = yaml.safe_load((DEPLOY / "alerts.yml").read_text(encoding="utf-8"))["groups"][0]["rules"]
            healthy = {rule["alert"]: "inactive" for rule in rules}
            wait_for_scrape(lambda: alerts_of(server) == healthy, "all alerts are evaluated, and none is active")
            cluster.servers[1].end(signal.SIGKILL)
            wait_for_scrape(lambda: alerts_of(server)["OctopiiNodeDown"] == "pending", "the killed node is noticed")
            assert alerts_of(server)["OctopiiClusterDown"] == "inactive"
            for node_id in (2, 3):
                cluster.servers[node_id].end(signal.SIGKILL)
            wait_for_scrape(lambda: alerts_of(server)["OctopiiClusterDown"] == "pending", "the outage is noticed")


def test_prometheus_reads_what_the_page_on_metrics_shows(tmp_path: Path) -> None:
    """It scrapes a cluster with the page's configuration, and the page's expression gives a latency."""
    [settings], [expression] = blocks("docs/status.md", "yaml"), blocks("docs/status.md", "text")
    with running_cluster(tmp_path, has_http=True) as cluster, BlockingClient(cluster.cluster) as client:
        for node_id, url in cluster.urls.items():
            settings = settings.replace(f"10.0.0.{node_id}:8001", url.removeprefix("http://"))
        (tmp_path / "page.yml").write_text(settings + "global: {scrape_interval: 1s}\n", encoding="utf-8")

        def has_latency() -> bool:
            client.propose(b"SET a b")
            return (value_of(server, expression) or 0) > 0

        with prometheus(tmp_path, tmp_path / "page.yml") as server:
            wait_for_scrape(has_latency, "the expression has a value")


def test_the_alerts_of_jobs_follow_the_leader(tmp_path: Path) -> None:
    """Each fires once for the cluster, and the old numbers of a node that is cut off raise none."""
    series = {
        'octopii_job_tasks_without_worker{queue="mail",%s}': "1x40",
        'octopii_job_oldest_age_seconds{queue="mail",%s}': "0+60x40",
        'octopii_jobs_failed_total{queue="mail",%s}': "0+1x40",
        'octopii_schedule_active{task="shop.report",%s}': "1 0x39",
    }
    written = {family.name for family in _job_metrics(JobReport())}
    assert {name.partition("{")[0].removesuffix("_total") for name in series} <= written
    alerts = ("OctopiiJobsWithoutWorker", "OctopiiJobsWait", "OctopiiJobsFail", "OctopiiScheduleStopped")

    def case(leads: int) -> dict[str, object]:
        given = series | {"octopii_is_leader{%s}": f"{leads}x40"}
        firing = [f'count(ALERTS{{alertname="{name}",alertstate="firing"}}) or vector(0)' for name in alerts]
        expected = {"eval_time": "30m", "exp_samples": [{"labels": "{}", "value": leads}]}
        return {
            "interval": "1m",
            "input_series": [{"series": name % 'job="octopii",instance="a"', "values": given[name]} for name in given],
            "promql_expr_test": [{"expr": expression, **expected} for expression in firing],
        }

    check_rules(tmp_path, [case(1), case(0)])


def test_a_critical_alert_fires_while_no_node_reports(tmp_path: Path) -> None:
    """Targets may be down, gone or processes without a node. One node that reports, or a short gap, raises none."""

    def case(up: str, has_leader: str, firing: dict[str, int]) -> dict[str, object]:
        given = {"up": up, "octopii_has_leader": has_leader}
        critical = 'count(ALERTS{severity="critical",alertstate="firing"}) or vector(0)'
        return {
            "interval": "15s",
            "input_series": [
                {"series": name + '{job="octopii",instance="a"}', "values": given[name]} for name in given
            ],
            "promql_expr_test": [
                {"expr": critical, "eval_time": at, "exp_samples": [{"labels": "{}", "value": count}]}
                for at, count in firing.items()
            ],
        }

    ends, outage = "1x8 stale", {"2m": 0, "4m": 1, "2h": 1}
    cases = [case(up, ends, outage) for up in ("1x8 0x480", ends, "1x488")]
    check_rules(tmp_path, [*cases, case("1x40", "1x10 stale _ 1x27", {"3m": 0, "4m": 0, "9m": 0})])


def test_an_alert_fires_while_nothing_is_archived(tmp_path: Path) -> None:
    """The archive may be late, or the leader may lack the option. A cluster without any archive raises none."""

    def case(ages: dict[str, str], firing: int) -> dict[str, object]:
        series = {f'octopii_archive_age_seconds{{job="octopii",instance="{name}"}}': ages[name] for name in ages}
        series['octopii_is_leader{job="octopii",instance="a"}'] = "1x20"
        alerts = 'count(ALERTS{alertname=~".*Archive.*",alertstate="firing"}) or vector(0)'
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [
                {"expr": alerts, "eval_time": "15m", "exp_samples": [{"labels": "{}", "value": firing}]}
            ],
        }

    late, current = case({"a": "0+60x20", "b": "0x20"}, 1), case({"a": "1x20", "b": "0x20"}, 0)
    check_rules(tmp_path, [late, current, case({"b": "0x20"}, 1), case({}, 0)])


def test_a_limit_and_a_refusal_each_raise_one_alert(tmp_path: Path) -> None:
    """The general alert about warnings does not repeat them, and 80 % raise none."""

    def case(used: int, warning: str, alert: str) -> dict[str, object]:
        given = {'octopii_limit_used{limit="keys",': used, 'octopii_limit_max{limit="keys",': 100}
        given |= {f'octopii_warning{{warning="{warning}",': 1, "octopii_has_leader{": 1}
        firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
        expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1}]
        return {
            "interval": "1m",
            "input_series": [{"series": name + 'job="octopii"}', "values": f"{given[name]}x20"} for name in given],
            "promql_expr_test": [{"expr": firing, "eval_time": "10m", "exp_samples": expected}],
        }

    nearly = [case(81, warning, "OctopiiLimitNearlyReached") for warning in ("store", "limit-memory")]
    refusals = [case(80, "memory", "OctopiiRefusesWrites"), case(80, "overloaded", "OctopiiOverloaded")]
    general = [case(80, warning, "OctopiiWarning") for warning in ("disk", "client-certificate")]
    check_rules(tmp_path, [*nearly, *refusals, *general])


def check_rules(directory: Path, cases: list[dict[str, object]]) -> None:
    """Run unit tests of the alerts with promtool."""
    path = directory / "cases.yml"
    path.write_text(yaml.safe_dump({"rule_files": [str(DEPLOY / "alerts.yml")], "tests": cases}))
    ran = subprocess.run([require("promtool"), "test", "rules", path], capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr


def test_an_alert_fires_for_a_day_after_the_cluster_id_has_changed(tmp_path: Path) -> None:
    """Several nodes with one id raise none."""
    given = {("a", "old"): "1x2 stale", ("b", "old"): "1x2 stale", ("a", "new"): "_x5 1x200"}
    firing = 'count(ALERTS{alertname="OctopiiClusterReplaced",alertstate="firing"}) or vector(0)'
    case = {
        "interval": "10m",
        "input_series": [
            {
                "series": f'octopii_cluster_info{{job="octopii",instance="{node}",cluster_id="{cluster}"}}',
                "values": values,
            }
            for (node, cluster), values in given.items()
        ],
        "promql_expr_test": [
            {"expr": firing, "eval_time": at, "exp_samples": [{"labels": "{}", "value": count}]}
            for at, count in {"20m": 0, "1h": 1, "23h": 1, "25h": 0}.items()
        ],
    }
    check_rules(tmp_path, [case])


def test_one_alert_names_a_node_that_stays_sick(tmp_path: Path) -> None:
    """The reports of the other nodes are enough. A sick minute raises none."""

    def case(values: str, firing: int) -> dict[str, object]:
        series = 'octopii_member_sick{job="octopii",instance="%s",member="3",waits_for="disk"}'
        alerts = 'count(max_over_time(ALERTS{member="3",waits_for="disk",alertstate="firing"}[9m])) or vector(0)'
        return {
            "interval": "15s",
            "input_series": [{"series": series % name, "values": values} for name in "ab"],
            "promql_expr_test": [
                {"expr": alerts, "eval_time": "9m", "exp_samples": [{"labels": "{}", "value": firing}]}
            ],
        }

    check_rules(tmp_path, [case("1x40", 1), case("1x4 stale", 0)])


@pytest.mark.parametrize(
    ("leads", "stalled", "firing"),
    [
        ({"a": "1x8", "b": "0x8"}, {"a": "1x8"}, 1),
        ({"a": "1x2 0x5", "b": "0x2 1x5"}, {"a": "1x8", "b": "1x8"}, 1),
        ({"a": "1x2 0x5", "b": "0x2 1x5"}, {"a": "1x8"}, 0),
        ({"a": "1x8", "b": "0x8"}, {"a": "_x2 1x3 stale"}, 0),
    ],
    ids=["leader", "one leader after the other", "healthy successor", "under a minute"],
)
def test_a_leader_that_is_stalled_for_a_minute_raises_a_critical_alert(
    tmp_path: Path, leads: dict[str, str], stalled: dict[str, str], firing: int
) -> None:
    """The cluster has a leader, and no node has halted, but all calls wait."""
    series = {'octopii_has_leader{job="octopii"}': "1x8"}
    series |= {f'octopii_is_leader{{job="octopii",instance="{name}"}}': leads[name] for name in leads}
    for name, values in stalled.items():
        series[f'octopii_warning{{job="octopii",instance="{name}",warning="stalled"}}'] = values
    critical = 'count(ALERTS{severity="critical",alertstate="firing"}) or vector(0)'
    case = {
        "interval": "15s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": critical, "eval_time": "1m", "exp_samples": [{"labels": "{}", "value": firing}]}],
    }
    check_rules(tmp_path, [case])
