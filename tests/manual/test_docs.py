"""The Python code in the documents runs, each block in an empty directory."""

import ast
import re
import signal
import struct
import subprocess
import sys
import tomllib
from pathlib import Path
from types import ModuleType

import msgspec
import pytest
import xxhash

import octopii.errors
import octopii.sim
import octopii.walrus
from tests.cli.processes import invoke
from tests.manual.documents import BLOCKS, DOCUMENTS, ROOT, blocks
from tests.node.cluster import to_free_ports
from tests.support.sampling import representatives

MAX_PATH_WORDS = 20_000
"""A newcomer can read this much in an afternoon."""

MAX_MANUAL_WORDS = 66_500
"""All pages directly in docs/, with their code, their tables and the upgrade steps. Pay for a new topic with a cut."""

MAX_TRAPS = 10
"""A longer list warns of nothing."""

_LINK = re.compile(r"\]\(([^)#]*)(?:#([^)]*))?\)")

_FIRST_SIMULATION = blocks("docs/internals/simulation.md", "python")[0]  # has a test of its own
PROGRAMS = {
    str(block): block.text for block in BLOCKS if block.language == "python" and block.text != _FIRST_SIMULATION
}
FIRST_STEPS = [place for place in PROGRAMS if place.startswith(("README.md", "docs/tutorial.md"))]


@pytest.mark.parametrize("place", representatives(PROGRAMS, *FIRST_STEPS))
def test_the_code_in_the_documents_runs(place: str, tmp_path: Path) -> None:
    """Each Python block is a whole program or test that ends without an error or a warning."""
    code = to_free_ports(PROGRAMS[place])(PROGRAMS[place])
    (tmp_path / "program.py").write_text(code, encoding="utf-8")
    runner = ["-m", "pytest", "-rP", "--assert=plain", "-p", "no:cacheprovider"] if "(octopii_cluster)" in code else []
    command = [sys.executable, "-X", "faulthandler", "-W", "error", *runner, "program.py"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as ran:
        try:
            output, _ = ran.communicate(timeout=60)
        except subprocess.TimeoutExpired:
            ran.send_signal(signal.SIGABRT)  # it prints where its threads are
            output, _ = ran.communicate()
    assert ran.returncode == 0, output
    assert "Warning: " not in output  # Octopii logs most of its warnings instead of raising them


@pytest.mark.integration
def test_the_story_in_the_page_on_simulation_is_such_as_its_program_tells(tmp_path: Path) -> None:
    """The program prints the same lines in the same order, except for numbers and names, and nothing else."""
    page = (ROOT / "docs/internals/simulation.md").read_text(encoding="utf-8")
    (tmp_path / "program.py").write_text(_FIRST_SIMULATION, encoding="utf-8")
    ran = subprocess.run(
        [sys.executable, "-W", "error", "program.py"],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert ran.stderr == ""
    lines = ran.stdout.splitlines()
    for start in (
        r"seed \d+, profile crashes: state-machine safety: entry \d+, command \d+: b'RESERVE .* elsewhere b'RESERVE",
        r"at [\d.]+ s, \d nodes?, \d clients?, \d+ faults? planned$",
        r"  faults$",
        r" +[\d.]+  fault \w+",
        r" +[\d.]+  faults end",
        r"  node \d$",
        r" +[\d.]+  (loses power|is killed)$",
        r" +[\d.]+  starts$",
        r"to repeat this run: Simulation\(Shop, workload=Shopping, seed=\d+, profile='crashes', ",
    ):
        at = next((at for at, line in enumerate(lines) if re.match(start, line)), None)
        assert at is not None, (start, ran.stdout)
        assert re.search(start, re.sub(r"\n(?=node 1;|faults=)", " ", page), re.MULTILINE), start
        del lines[: at + 1]


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: str(document.relative_to(ROOT)))
def test_links_between_documents_lead_somewhere(document: Path) -> None:
    """Every link leads to an existing file, and to a heading of it if it names one."""
    text = re.sub(r"(?ms)^```.*?^```", "", document.read_text(encoding="utf-8"))
    for name, anchor in _LINK.findall(text):
        if "://" not in name:
            target = document.parent / (name or document.name)
            assert target.exists(), name
            if anchor:
                headings = re.findall(r"(?m)^#+ (.+)", target.read_text(encoding="utf-8").lower())
                assert anchor in [re.sub(r"[^\w -]", "", heading).replace(" ", "-") for heading in headings], name


@pytest.mark.parametrize("module", [octopii, octopii.sim, octopii.walrus])
def test_the_reference_of_the_api_has_every_public_name(module: ModuleType) -> None:
    """Each name in `__all__` is on a page in docs/api; `automodule` adds all names of a module by itself."""
    text = "".join(page.read_text(encoding="utf-8") for page in ROOT.glob("docs/api/*.md"))
    described = {*re.findall(r"^\.\. auto\w+:: (\w+)(?:\(.*\))?$", text, re.MULTILINE), *re.findall(r"`(\w+)`", text)}
    assert set(module.__all__) - described - {*vars(octopii.errors), "__version__"} == set()


def _row_names(page):
    """The names in the first column of a page's tables."""
    cells = re.findall(r"^\| (`.*?) \|", (ROOT / page).read_text(encoding="utf-8"), re.MULTILINE)
    return re.findall(r"`(.+?)`", " ".join(cells))


def _field_names(record, documented, prefix=""):
    """The dotted names in a status, down to those that have a row. Node ids become N."""
    for key, value in record.items():
        name = prefix + ("N" if key.isdigit() else key)
        if isinstance(value, dict) and value and name not in documented:
            yield from _field_names(value, documented, f"{name}.")
        else:
            yield name


def test_the_table_of_status_fields_is_complete(octopii_cluster):
    """docs/status.md has a row for every field of a leader's status, and for no other."""
    documented = {name for name in _row_names("docs/status.md") if not name.startswith("octopii_")}  # not the metrics
    assert set(_field_names(octopii_cluster(nodes=1).leader.status, documented)) == documented


def test_a_backup_can_be_read_as_its_page_describes(octopii_cluster, tmp_path):
    """Header, manifest and blocks lead to a key, with the names and the order of docs/internals/snapshot-format.md."""
    cluster = octopii_cluster(nodes=1)
    revision = cluster.client.kv.put("colour", "green")
    assert invoke("snapshot", "save", "--cluster", cluster.addresses[1], tmp_path / "backup").returncode == 0
    data = (tmp_path / "backup").read_bytes()
    magic, version, length, checksum = struct.unpack_from("<8sIIQ", data)
    encoded, payload = data[24 : 24 + length], data[24 + length :]
    assert (magic, version, checksum) == (b"octosnap", 1, xxhash.xxh3_64_intdigest(encoded))
    manifest = dict(zip(_row_names("docs/internals/snapshot-format.md"), msgspec.msgpack.decode(encoded), strict=True))
    assert (manifest["size"], manifest["checksum"]) == (len(payload), xxhash.xxh3_64_intdigest(payload))
    rest = payload[manifest["state_size"] :][: manifest["store_size"]].removeprefix(b"OMSB\1\0\7\0store/1")
    values = []
    while length := int.from_bytes(rest[:4], "little"):
        values.append(msgspec.msgpack.decode(rest[4 : 4 + length]))
        rest = rest[4 + length :]
    assert rest == struct.pack("<IQ", 0, len(values))
    assert [1, ["colour"], [[b"green", revision, revision, 0]]] in values


def _pages_of_the_path(document: str) -> list[str]:
    """Return the names of the pages in a document's table of the path to production."""
    rows = re.findall(r"(?m)^\| (?:Learn|Build|Run|Trust) \|.*", (ROOT / document).read_text(encoding="utf-8"))
    return [Path(name).stem for name, _ in _LINK.findall("".join(rows))]


@pytest.mark.parametrize(
    "document",
    [
        "README.md",
        "docs/index.md",
        "pyproject.toml",
        "CITATION.cff",
        "src/octopii/__init__.py",
        "src/octopii/cli/app.py",
    ],
)
def test_the_pitch_is_the_same_everywhere(document: str) -> None:
    """A reader gets one answer to what Octopii is, wherever they look first."""
    text = " ".join((ROOT / document).read_text(encoding="utf-8").split())
    assert "Python class that survives the loss of a server, with tables, jobs and locks." in text


def test_the_path_to_production_is_short() -> None:
    """Its pages count as a whole, with their code and tables."""
    pages = _pages_of_the_path("README.md")
    words = {page: len((ROOT / f"docs/{page}.md").read_text(encoding="utf-8").split()) for page in pages}
    assert 0 < sum(words.values()) <= MAX_PATH_WORDS, f"see 'Writing' in CONTRIBUTING.md: {words}"


def test_the_manual_is_short() -> None:
    """The API reference and the internals do not count."""
    words = {page.stem: len(page.read_text(encoding="utf-8").split()) for page in ROOT.glob("docs/*.md")}
    assert sum(words.values()) <= MAX_MANUAL_WORDS, f"see 'Writing' in CONTRIBUTING.md: {words}"


def test_the_list_of_traps_is_short() -> None:
    """A new hazard is repaired, or takes the place of a less likely one."""
    section = (ROOT / "docs/guarantees.md").read_text(encoding="utf-8").split("\n## Traps\n")[1].split("\n## ")[0]
    assert 0 < len(re.findall(r"(?m)^(?:\d+\.|-) ", section)) <= MAX_TRAPS


def test_the_path_to_production_has_one_order() -> None:
    """The README, the overview and the navigation agree on it."""
    path = _pages_of_the_path("docs/index.md")
    navigation = "".join(blocks("docs/index.md", "{toctree}")).splitlines()
    assert [page for page in navigation if page in path] == path
    assert _pages_of_the_path("README.md") == ["index", *path]


@pytest.mark.parametrize("folder", ["docs", "docs/internals"])
def test_every_page_is_in_the_navigation(folder: str) -> None:
    """The index of a folder lists each of its pages, so that readers find it."""
    listed = (ROOT / folder / "index.md").read_text(encoding="utf-8").splitlines()
    pages = {page.stem for page in (ROOT / folder).glob("*.md")}
    assert pages - {"index", "README", *listed} == set()


def test_the_folder_of_the_manual_leads_to_the_overview() -> None:
    """Repository hosts show docs/README.md, which is no page of the site."""
    assert ("index.md", "") in _LINK.findall((ROOT / "docs/README.md").read_text(encoding="utf-8"))


@pytest.mark.parametrize("document", ["ARCHITECTURE.md", "docs/internals/where-to-change.md"])
def test_the_walk_through_the_tree_names_only_what_is_there(document: str) -> None:
    """Every `folder/file.py` on the page exists."""
    named = set(re.findall(r"`([\w/]+\.py)`", (ROOT / document).read_text(encoding="utf-8")))
    there = [path.as_posix() for directory in ("src", "tests", "bench") for path in (ROOT / directory).rglob("*.py")]
    assert {name for name in named if not any(path.endswith(f"/{name}") for path in there)} == set()


def test_the_walk_through_the_tree_passes_every_part() -> None:
    """The tree in ARCHITECTURE.md has exactly the packages of src/octopii, each below its parent."""
    tree = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").split("\nsrc/octopii/")[1].split("\ntests/")[0]
    listed, parts = set(), []
    for indent, name in re.findall(r"\n( +)(\w+)/ ", tree):
        parts[len(indent) // 2 - 1 :] = [name]
        listed.add("/".join(parts))
    package = ROOT / "src" / "octopii"
    assert listed == {path.parent.relative_to(package).as_posix() for path in package.glob("*/**/__init__.py")}


def test_every_dependency_is_explained() -> None:
    """ARCHITECTURE.md names each package in pyproject.toml, and plugins of pytest by their short names."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    groups = [project["dependencies"], *project["optional-dependencies"].values()]
    names = {re.split(r"[^\w-]", each)[0].removeprefix("pytest-") for group in groups for each in group}
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8").partition("## Dependencies")[2]
    assert {name for name in names - {project["name"]} if f"`{name}`" not in text} == set()


def test_the_release_has_one_version_and_date() -> None:
    """The package, the newest release in CHANGELOG.md and CITATION.cff agree."""
    version, date = re.findall(r"\n## \[(.+)\] - (.+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))[0]
    assert version == octopii.__version__
    assert f"\nversion: {version}\ndate-released: {date}\n" in (ROOT / "CITATION.cff").read_text(encoding="utf-8")


@pytest.mark.parametrize("folder", ["sql", "sql/client", "sql/dumps", "sql/engine", "sql/tables"])
def test_the_map_of_a_folder_of_sql_lists_each_of_its_modules(folder):
    """Only once, and nothing else."""
    directory = ROOT / "src" / "octopii" / folder
    docstring = ast.get_docstring(ast.parse((directory / "__init__.py").read_text(encoding="utf-8")))
    listed = re.findall(r"^    ([a-z0-9_]+/?)  +\S", docstring, re.MULTILINE)
    modules = [path.stem for path in directory.glob("[a-z]*.py")]
    folders = [f"{path.parent.name}/" for path in directory.glob("*/__init__.py")]
    assert sorted(listed) == sorted(modules + folders)
