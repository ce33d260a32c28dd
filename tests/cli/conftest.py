"""What the tests of the command line share."""

import pytest


@pytest.fixture(autouse=True)
def _start_python_once(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Spare the nodes of `make test` their restarts with the cluster's hash seed. The slower tests keep them."""
    if not any(request.node.get_closest_marker(name) for name in ("integration", "heavy")):
        monkeypatch.setenv("PYTHONHASHSEED", "7")
