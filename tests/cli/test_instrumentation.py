"""The processes that continue a command are traced, even if `opentelemetry-instrument` has left `PYTHONPATH`."""

import os
import subprocess

import pytest

from octopii.cli.hash_seed import HashSeed
from octopii.cli.worker_child import ChildLauncher


@pytest.mark.parametrize("rest", [[], ["shop"]])
@pytest.mark.parametrize("has_left", [False, True])
def test_children_and_restarted_nodes_get_the_directory_once(monkeypatch, tmp_path, has_left, rest):
    """It comes first, so that Python finds its `sitecustomize`."""
    directory, paths = str(tmp_path / "opentelemetry" / "instrumentation" / "auto_instrumentation"), []
    monkeypatch.syspath_prepend(directory)
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(rest if has_left else [directory, *rest]))
    monkeypatch.setattr(subprocess, "Popen", lambda *_, env, **__: paths.append(env["PYTHONPATH"]))
    monkeypatch.setattr(os, "execve", lambda _program, _arguments, env: paths.append(env["PYTHONPATH"]))
    ChildLauncher(["shop"], "text", "127.0.0.1:1")(0, 0)
    HashSeed().restart_to_join(bytes(16), [])
    assert paths == [os.pathsep.join([directory, *rest])] * 2
