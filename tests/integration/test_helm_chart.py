"""Helm accepts the chart, a real API server accepts what it renders, and wrong values get an error with the remedy."""

import os
import re
import shlex
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml  # type: ignore[import-untyped]

from octopii import Config
from octopii.cli.serve import grace_seconds
from tests.integration.kubernetes.control_plane import CHART, ApiError, ControlPlane, control_plane, run_helm, wait_for
from tests.manual.documents import BLOCKS, blocks
from tests.support.processes import OCTOPII

pytestmark = pytest.mark.integration

PAGE = "docs/kubernetes.md"
LONGEST_RELEASE = "r" * 53

MINIMAL: dict[str, Any] = {"image": {"repository": "shop"}, "tls": {"enabled": False}}

_POD = {
    "nodeSelector": {"pool": "state"},
    "tolerations": [{"key": "state", "operator": "Exists"}],
    "podAnnotations": {"example.com/port": "8001"},
    "podLabels": {"team": "1", "app.kubernetes.io/component": "ignored"},
}
_EXTRA = {
    "extraArgs": ["--timeout", "5"],
    "extraEnv": [{"name": "COLOR", "value": "blue"}],
    "extraEnvFrom": [{"secretRef": {"name": "passwords"}}],
    "extraVolumes": [{"name": "cache", "emptyDir": {}}],
    "extraVolumeMounts": [{"name": "cache", "mountPath": "/cache"}],
}
_AFFINITY = {
    "preferredDuringSchedulingIgnoredDuringExecution": [
        {"weight": 1, "preference": {"matchExpressions": [{"key": "ssd", "operator": "Exists"}]}}
    ]
}
EVERYTHING: dict[str, Any] = {
    **_POD,
    **_EXTRA,
    "image": {"repository": "example.com/shop", "digest": "sha256:" + "0" * 64},
    "imagePullSecrets": [{"name": "registry"}],
    "program": "example.com/shop:1.4",
    "replicaCount": 1,
    "config": 'session_ttl = "2h"\n',
    "tls": {"secretName": "nodes", "clients": {"*.example.com": "read"}},
    "persistence": {"storageClassName": "fast"},
    "podAntiAffinity": "preferred",
    "nodeAffinity": _AFFINITY,
    "topologySpreadConstraints": [{"topologyKey": "rack", "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}],
    "priorityClassName": "system-cluster-critical",
    "preStopSeconds": 0,
    "service": {"annotations": {"example.com/owner": "shop"}},
    "networkPolicy": {"enabled": True, "from": [{"podSelector": {"matchLabels": {"app": "shop"}}}]},
    "workers": {
        **_POD,
        **_EXTRA,
        "enabled": True,
        "modules": ["shop.tasks"],
        "tlsSecretName": "workers",
        "serviceAccountName": "default",
        "affinity": {"nodeAffinity": _AFFINITY},
    },
    "backup": {**_POD, "enabled": True, "claimName": "backups", "tlsSecretName": "backup", "deadlineSeconds": 10**7},
    "archive": {"url": "s3://bucket/shop", "secretName": "bucket"},
    "serviceAccountName": "default",
    "restore": {"claimName": "backups", "file": "monday: 1.snapshot"},
}


@pytest.fixture(scope="module")
def plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    """An API server without controllers."""
    with control_plane(tmp_path_factory.mktemp("control-plane"), with_controllers=False) as running:
        yield running


def submit(plane: ControlPlane, release: str, values: dict[str, Any]) -> list[str]:
    """Let the API server check each rendered object, hooks too, and a pod of each template. Returns their kinds."""
    objects = [each for each in yaml.safe_load_all(plane.helm("template", release, CHART, values=values)) if each]
    for each in objects:
        group = "api" if each["apiVersion"] == "v1" else "apis"
        resource = re.sub("y$", "ie", each["kind"].lower()) + "s"
        path = f"/{group}/{each['apiVersion']}/namespaces/{each['metadata']['namespace']}/{resource}"
        plane.request("POST", f"{path}?dryRun=All&fieldValidation=Strict", each)
        spec = each.get("spec", {})
        if pod := spec.get("jobTemplate", {"spec": spec})["spec"].get("template"):
            for claim in spec.get("volumeClaimTemplates", ()):
                name = claim["metadata"]["name"]
                pod["spec"]["volumes"].append({"name": name, "persistentVolumeClaim": {"claimName": name}})
            pod["metadata"]["name"] = "trial"
            plane.request("POST", "pods?dryRun=All&fieldValidation=Strict", pod)
    return [each["kind"] for each in objects]


def test_the_api_server_accepts_all_objects(plane: ControlPlane) -> None:
    """With the fewest values, and with all and the longest name, no field is unknown and each pod is restricted."""
    for values in (MINIMAL, EVERYTHING):
        plane.helm("lint", "--strict", CHART, values=values)
    always = ["ConfigMap", "Job", "PodDisruptionBudget", "Service", "Service", "StatefulSet"]
    assert sorted(submit(plane, "on", MINIMAL)) == always
    optional = ["CronJob", "Deployment", "NetworkPolicy"]
    assert sorted(submit(plane, LONGEST_RELEASE, EVERYTHING)) == sorted(always + optional)


def test_the_api_server_refuses_what_is_wrong(plane: ControlPlane) -> None:
    """So the test above can fail."""
    with pytest.raises(ApiError, match="violates PodSecurity"):
        submit(plane, "wrong", MINIMAL | {"securityContext": {"allowPrivilegeEscalation": True}})
    with pytest.raises(ApiError, match="unknown field"):
        submit(plane, "wrong", MINIMAL | {"resources": {"request": {}}})


def test_the_commands_of_the_page_work(plane: ControlPlane, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Its Helm commands succeed in their order, with its values. Without controllers, no hook can run."""
    (tmp_path / "values.yaml").write_text("".join(blocks(PAGE, "yaml")), encoding="utf-8")
    (tmp_path / "deploy").symlink_to(CHART.parent)
    monkeypatch.chdir(tmp_path)
    commands = [shlex.split(command) for block in BLOCKS if block.page == PAGE for command in block.commands]
    output = "".join(plane.helm(*words, "--no-hooks", values={}) for program, *words in commands if program == "helm")
    assert "OCTOPII_CLUSTER=octopii.shop.svc.cluster.local:5001" in output
    names = {name for each in plane.items("certificates") for name in each["spec"]["dnsNames"]}
    assert len(names) == 4
    assert all(f"`{name}`" in (CHART.parents[1] / PAGE).read_text(encoding="utf-8") for name in names)


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"image": {"repository": ""}}, "set image.repository"),
        ({"tls": {}}, "set tls.issuerRef.name for cert-manager, or tls.secretName"),
        ({"tls": {"enabled": False, "secretName": "nodes"}}, "no effect with tls.enabled=false"),
        ({"tls": {"secretName": "nodes"}, "backup": {"enabled": True}}, "set backup.tlsSecretName"),
        ({"tls": {"secretName": "nodes", "clients": {"shop": "root"}}}, "tls.clients.shop"),
        ({"workers": {"enabled": True}}, "set workers.modules"),
        ({"backup": {"enabled": True}}, "set backup.claimName"),
        ({"backup": {"keep": 0}}, "backup.keep"),
        ({"backup": {"keep": None}}, "keep"),
        ({"restore": {"file": "monday"}}, "set both restore.claimName and restore.file"),
        ({"restore": {"file": "monday", "claimName": "backups"}}, "restore with replicaCount=1"),
        ({"restore": {"archive": "s3://bucket/shop"}}, "restore with replicaCount=1"),
        ({"restore": {"archive": "s3://bucket/shop", "file": "monday", "claimName": "backups"}}, "not both"),
        ({"replicaCount": 0}, "replicaCount"),
        ({"config": 'stop_timeout = "1m30s"'}, "write stop_timeout in config as whole seconds"),
        ({"replicas": 5}, "replicas"),
        ({"stateMachine": "shop.Shop"}, "stateMachine"),
        ({"program": "shop 2"}, "program"),
        ({"config": 'session_ttl = "2h"\nprogram = "shop"'}, "set the value program instead"),
    ],
)
def test_wrong_values_are_refused(tmp_path: Path, values: dict[str, Any], message: str) -> None:
    """The error names the value."""
    ran = run_helm(tmp_path, "template", "--kube-version=1.30.0", CHART, values=MINIMAL | values)
    assert ran.returncode == 1
    assert re.search(message, ran.stderr), ran.stderr


@pytest.mark.parametrize(
    "config",
    [
        "# stop_timeout = 5\n",
        "stop_timeout=300",
        'session_ttl = "2h"\n  stop_timeout = "90s"  # 2 million records\ncall_timeout = 5\n',
        "'stop_timeout' = '10min'\r\n",
    ],
)
def test_a_pod_has_the_time_to_stop(tmp_path: Path, config: str) -> None:
    """Its grace period follows the `stop_timeout` that the node reads from the same text."""
    values = MINIMAL | {"config": config, "preStopSeconds": 7}
    ran = run_helm(tmp_path, "template", "--kube-version=1.30.0", CHART, values=values)
    assert f"terminationGracePeriodSeconds: {7 + grace_seconds(Config.from_toml(config)):g}\n" in ran.stdout, ran.stderr


def rendered(tmp_path: Path, values: dict[str, Any], kind: str) -> list[dict[str, Any]]:
    """Return the specifications of the objects of one kind."""
    ran = run_helm(tmp_path, "template", "--kube-version=1.30.0", CHART, values=MINIMAL | values)
    return [each["spec"] for each in yaml.safe_load_all(ran.stdout) if each and each["kind"] == kind]


@pytest.mark.parametrize(("given", "seconds"), [({}, 30), ({"minReadySeconds": None}, 30), ({"minReadySeconds": 0}, 0)])
def test_a_worker_is_replaced_only_by_one_that_stays_up(tmp_path: Path, given: dict[str, Any], seconds: int) -> None:
    """That also applies to many workers, and to reused values of an older chart, which lack the setting."""
    values = {"workers": {"enabled": True, "modules": ["shop"], "replicaCount": 8, **given}}
    (workers,) = rendered(tmp_path, values, "Deployment")
    assert (workers["minReadySeconds"], workers["strategy"]["rollingUpdate"]["maxUnavailable"]) == (seconds, 0)


@pytest.mark.parametrize("extra", [[], ["--processes=2"], ["--max-jobs=9", "--processes", "2"]])
def test_a_worker_with_processes_gets_no_concurrency(tmp_path: Path, extra: list[str]) -> None:
    """`octopii worker` refuses the two options together."""
    values = {"workers": {"enabled": True, "modules": ["shop"], "extraArgs": extra}}
    (workers,) = rendered(tmp_path, values, "Deployment")
    arguments = workers["template"]["spec"]["containers"][0]["args"]
    assert arguments == [*["--concurrency=8"] * (not extra), "--grace=25", "--log-format=json", *extra, "shop"]


def test_the_nodes_are_reached_in_both_families_of_addresses(tmp_path: Path) -> None:
    """`tests/node/test_wildcard.py` shows that this address serves both, and works without IPv6."""
    (nodes,) = rendered(tmp_path, {}, "StatefulSet")
    assert {"--bind=[::]:5001", "--http=[::]:8001"} <= set(nodes["template"]["spec"]["containers"][0]["args"])
    assert [each["ipFamilyPolicy"] for each in rendered(tmp_path, {}, "Service")] == ["PreferDualStack"] * 2


def test_the_nodes_get_the_archive_and_its_keys(tmp_path: Path) -> None:
    """The secret is added to those that the user has named."""
    values = {
        "archive": {"url": "s3://bucket/new", "secretName": "bucket"},
        "restore": {"archive": "s3://bucket/old"},
        "replicaCount": 1,
        "extraEnvFrom": _EXTRA["extraEnvFrom"],
    }
    ran = run_helm(tmp_path, "template", "--kube-version=1.30.0", CHART, values=MINIMAL | values)
    (nodes,) = (each for each in yaml.safe_load_all(ran.stdout) if each and each["kind"] == "StatefulSet")
    (container,) = nodes["spec"]["template"]["spec"]["containers"]
    assert {"--archive=s3://bucket/new", "--restore=s3://bucket/old"} <= set(container["args"])
    assert [each["secretRef"]["name"] for each in container["envFrom"]] == ["passwords", "bucket"]


def test_the_backup_job_passes_on_sigterm_and_deletes_what_a_killed_one_has_left(tmp_path: Path) -> None:
    """Its node does not reply. The recent partial file may be that of a job which still runs."""
    values = MINIMAL | {"backup": {"enabled": True, "claimName": "backups"}}
    ran = run_helm(tmp_path, "template", "--kube-version=1.30.0", "octopii", CHART, values=values)
    (job,) = (each for each in yaml.safe_load_all(ran.stdout) if each and each["kind"] == "CronJob")
    (container,) = job["spec"]["jobTemplate"]["spec"]["template"]["spec"]["containers"]
    (volume := tmp_path / "backup").mkdir()
    old, recent = (volume / f"octopii-2020010{day}T030000Z.snapshot.0123abcd.partial" for day in (1, 2))
    old.touch()
    os.utime(old, (0, 0))
    recent.touch()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        environment = {
            "PATH": f"{OCTOPII.parent}:{os.defpath}",
            "OCTOPII_CLUSTER": f"127.0.0.1:{silent.getsockname()[1]}",
        }
        script = container["args"][0].replace("cd /backup", f"cd {volume}")
        with subprocess.Popen([*container["command"], script], env=environment) as shell:
            wait_for(lambda: set(volume.iterdir()) - {old, recent}, "the partial file")
            shell.terminate()
            assert shell.wait(60) != 0
    assert list(volume.iterdir()) == [recent]
