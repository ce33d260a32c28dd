"""Tries the files in dist/ and the git URL of HEAD as a user would, for `make dist`.

    python -m tests.checks.installed_wheel PYTHON...

Each installation has a new environment and a working directory outside the checkout.
"""

import os
import re
import shlex
import subprocess
import sys
import tarfile
import tempfile
import zipfile
from pathlib import Path

from tests.integration.page_scripts import run_script, script_from_page, script_line
from tests.manual.documents import ROOT, blocks

(EXTRAS,) = re.findall(r"pip install '\.(\[.+\])'", "".join(blocks("README.md", "sh")))

(GIT_URL,) = re.findall(r"`octopii\S+ @ (git\+\S+)`", (ROOT / "README.md").read_text(encoding="utf-8"))
"""The README's URL for a requirements.txt. It has a host, because an older pip wants one after a package's name."""

WITHOUT_EXTRAS = """
import subprocess

from octopii import BlockingNode, Config
from octopii.machines import KvStateMachine

with BlockingNode(Config(bind_addr="127.0.0.1:0", is_initial_leader=True), KvStateMachine()) as node:
    node.propose("SET color blue")
    assert subprocess.check_output(["octopii", "query", "GET color", "--cluster", node.address]) == b"blue"
    assert b"leader" in subprocess.check_output(["octopii", "status", "--cluster", node.address])
"""

ENQUEUE = """
from mail import send_receipt
from octopii import BlockingClient

with BlockingClient("127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003") as client:
    client.enqueue(send_receipt, 7).result(timeout=60)
"""

FETCH_STATUS_PAGE = """
import http.client

connection = http.client.HTTPConnection("127.0.0.1:8002")
connection.request("GET", "/")
assert b"<html" in connection.getresponse().read()
connection.close()
"""


def tracked_files(*paths: str) -> set[str]:
    """Return the files of the repository below these paths."""
    return set(subprocess.check_output(["git", "ls-files", *paths], cwd=ROOT, text=True).splitlines())


def check_package(installed: set[str], where: object) -> None:
    """Check that the paths below `octopii/` are exactly those of the repository, with all data files."""
    wanted = {path.removeprefix("src/") for path in tracked_files("src/octopii")}
    found = {path for path in installed if path.startswith("octopii/")}
    assert found == wanted, f"{where} lacks {sorted(wanted - found)}, and should not have {sorted(found - wanted)}"


def check_contents(wheel: Path, sdist: Path) -> None:
    """Check that the wheel has the whole package, and the source distribution all files but the hidden ones."""
    with zipfile.ZipFile(wheel) as archive:
        check_package(set(archive.namelist()), wheel)
    with tarfile.open(sdist) as archive:
        found = {name.partition("/")[2] for name in archive.getnames()}
    missing = sorted(path for path in tracked_files() - found if not path.startswith("."))
    assert not missing, f"{sdist} lacks {missing}"


def install(environment: Path, requirement: str) -> None:
    """Install a requirement. All its dependencies have to be wheels."""
    options = ["--quiet", "--disable-pip-version-check", "--only-binary", ":all:"]
    subprocess.run([environment / "bin/pip", "install", *options, requirement], cwd=environment, check=True)


def python_line(program: str) -> str:
    """Return the shell command that runs a program."""
    return f"python -u -W error -c {shlex.quote(program)}"


def run_readme(environment: Path) -> None:
    """Run the commands and programs of the README, and then use the demo and each extra."""
    client, election, _django_settings = blocks("README.md", "py")
    (with_sqlalchemy,) = [text for text in blocks("docs/sql.md", "python") if "sql.enqueue(session" in text]
    (with_functions,) = [text for text in blocks("docs/sql.md", "python") if "sql_functions" in text]
    script = script_from_page(
        "README.md",
        "set +x",
        f"test \"$({python_line(client)})\" = $'2\\n2'",
        python_line(ENQUEUE),
        f"exec {{output}}< <({python_line(election)}); grep -m 1 'this instance sends the invoices' <&$output",
        script_line(
            "octopii serve --members 127.0.0.1:5004 --bind 127.0.0.1:5004 --data-dir page --http 127.0.0.1:8002"
        ),
        "octopii kv put colour green --cluster 127.0.0.1:5004",
        python_line(FETCH_STATUS_PAGE),
        python_line(with_sqlalchemy),
        python_line(with_functions),
        "octopii demo --seconds 0.1",
    )
    with tempfile.TemporaryDirectory() as directory:
        run_script(script, Path(directory), environment / "bin")


def try_installation(python: str, url: str) -> None:
    """Install Octopii from a URL, first alone and then with the extras of the README, and use it."""
    print(f"== {python}: {url}", flush=True)
    with tempfile.TemporaryDirectory() as directory:
        environment = Path(directory, "environment")
        subprocess.run([python, "-m", "venv", environment], check=True)
        install(environment, f"octopii @ {url}")
        (site,) = environment.glob("lib/python*/site-packages")
        files = (path for path in site.glob("octopii/**/*") if path.is_file() and path.suffix != ".pyc")
        check_package({str(path.relative_to(site)) for path in files}, url)
        script = f"set -eu\n{python_line(WITHOUT_EXTRAS)}\noctopii wal demo --rounds 1"
        run_script(script, Path(directory), environment / "bin")
        install(environment, f"octopii{EXTRAS} @ {url}")
        run_readme(environment)


def main(pythons: list[str]) -> None:
    """Raise an exception if something does not work."""
    if not pythons:
        sys.exit("no Python 3.11 to 3.15 found: set PYTHONS")
    os.environ.pop("PYTHONPATH", None)  # it might lead to the checkout
    (wheel,), (sdist,) = ROOT.glob("dist/*.whl"), ROOT.glob("dist/*.tar.gz")
    check_contents(wheel, sdist)
    for python in pythons:
        try_installation(python, wheel.as_uri())
    head = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True).strip()
    url = GIT_URL.replace("/path/to/octopii", ROOT.as_uri().removeprefix("file://"))
    try_installation(pythons[0], f"{url}@{head}")


if __name__ == "__main__":
    main(sys.argv[1:])
