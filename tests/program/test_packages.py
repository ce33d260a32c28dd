"""The installed packages that a class needs count by their version, or by their files where the version says little."""

import importlib
import itertools
import sys
import zipfile

import pytest

from octopii.program import describe_package_differences, describe_program
from octopii.program.packages import MAX_NAMED_PACKAGES, package_versions
from tests.program.installed_packages import package

_numbers = itertools.count()


@pytest.fixture
def describe(tmp_path_factory, monkeypatch):
    def described(statement, *packages):
        """Describe a class whose command has this import, on a new host with these packages."""
        host, module = tmp_path_factory.mktemp("host"), f"packaged_app_{next(_numbers)}"
        for name, text in (item for each in packages for item in each.items()):
            (host / "site-packages" / name).parent.mkdir(parents=True, exist_ok=True)
            (host / "site-packages" / name).write_text(text, encoding="latin-1")
        (host / f"{module}.py").write_text(
            "from octopii import TypedStateMachine, command\n"
            "class Shop(TypedStateMachine, transactional=False):\n"
            f"    @command\n    def order(self) -> None:\n        {statement}\n"
        )
        with monkeypatch.context() as patch:
            patch.syspath_prepend(host / "site-packages")
            patch.syspath_prepend(host)
            try:
                return describe_program(importlib.import_module(module).Shop())
            finally:
                del sys.modules[module]

    return described


RULES = {"shop_rules/__init__.py": "LIMIT = 100\n", "shop_rules/limits.py": "LOW = 1\n"}


@pytest.mark.parametrize("has_record", [True, False])
@pytest.mark.parametrize(
    "statement", ["import shop_rules", "from shop_rules.limits import LOW", "import shop_rules.made"]
)
def test_a_package_counts_by_its_version_and_leaves_the_code_hash_alone(describe, statement, has_record):
    """So the commands that a release without this rule has logged still belong to the same code."""
    unused = package("unused", "3", {"unused.py": ""})
    old, new = (
        describe(statement, package("Shop_Rules", version, RULES, has_record=has_record), unused)
        for version in ("1.0", "1.1")
    )
    assert (old.packages, new.packages) == ({"shop-rules": "1.0"}, {"shop-rules": "1.1"})
    assert old.code == new.code != ""
    assert "shop_rules" not in sys.modules


@pytest.mark.parametrize(
    ("edit", "counts"),
    [
        ({"shop_rules/limits.py": "LOW = 2\n"}, True),
        ({"shop_rules/rates.json": "{}"}, True),
        ({"shop_rules/fast.cpython-311-x86_64-linux-gnu.so": "built here"}, False),
        ({"shop_rules/__pycache__/limits.cpython-311.pyc": "compiled here"}, False),
        ({"../bin/shop": "#!/another/python"}, False),
    ],
)
def test_a_package_from_a_directory_or_url_counts_by_its_files(describe, edit, counts):
    """The place that it came from does not count, nor does what the installer has built."""
    old = describe("import shop_rules", package("shop-rules", "1.0", RULES, url="file:///one"))
    new = describe("import shop_rules", package("shop-rules", "1.0", RULES | edit, url="file:///other"))
    assert old.packages["shop-rules"].startswith("1.0 (source ")
    assert (old.packages != new.packages) == counts


@pytest.mark.parametrize("has_metadata", [True, False])
def test_the_source_counts_without_a_list_of_files(describe, has_metadata):
    """Some installers write none, and some images copy a module into place."""
    found = []
    for files in (RULES, RULES, RULES | {"shop_rules/limits.py": "LOW = 2\n"}):
        installed = package("shop-rules", "1.0", files, url="file:///one", has_record=False) if has_metadata else files
        found.append(describe("import shop_rules", installed).packages)
    assert found[0] == found[1] != found[2]


def test_what_a_package_requires_counts_too(describe):
    """Its extras do not, nor does Octopii, whose releases have a cluster version."""
    requires = ["shop-tax (>=1)", "octopii[sql]", "lint; extra == 'dev'", "colorama9; os_name == 'nt'"]
    rules = package("shop-rules", "1.0", RULES, requires=requires)
    tax = package("shop-tax", "2.5", {"shop_tax.py": ""}, requires=["shop_rules"])
    found = describe("import shop_rules", rules, tax, package("lint", "9", {"lint.py": ""}))
    assert found.packages == {"shop-rules": "1.0", "shop-tax": "2.5"}


def test_an_extra_that_a_package_asks_for_counts(describe):
    """Other extras of the same package do not."""
    rules = package("shop-rules", "1.0", RULES, requires=["pricing[EU_vat]>=1"])
    pricing = package("pricing", "1", {"pricing.py": ""}, requires=['vat; extra == "eu-vat"', 'gst; extra == "au"'])
    taxes = [package(name, "2", {f"{name}.py": ""}) for name in ("vat", "gst")]
    assert describe("import shop_rules", rules, pricing, *taxes).packages.keys() == {"shop-rules", "pricing", "vat"}


@pytest.mark.parametrize("is_pure", [True, False])
def test_a_wheel_of_pure_python_counts_by_the_hashes_that_it_lists(describe, is_pure):
    """Nothing says that it came from a directory of wheels. Those for a platform differ between hosts."""

    def wheel(limits, installer):
        record = f"shop_rules/__init__.py,sha256={limits},9\r\nshop_rules-1.0.dist-info/INSTALLER,sha256={installer},2"
        listed = {"RECORD": record, "WHEEL": f"Root-Is-Purelib: {str(is_pure).lower()}"}
        files = package("shop-rules", "1.0", RULES) | {f"shop_rules-1.0.dist-info/{k}": v for k, v in listed.items()}
        return describe("import shop_rules", files).packages

    assert wheel("a", "pip") == wheel("a", "uv")
    assert (wheel("a", "pip") != wheel("b", "pip")) == is_pure


def test_a_wheel_counts_the_same_from_a_file_and_from_an_index(describe):
    """The hash is the one that wheels list for an empty file."""
    listed = {
        "shop_rules-1.0.dist-info/RECORD": "shop_rules.py,sha256=47DEQpj8HBSa-_TImW-5JCeuQeRkm5NMpJWZG3hSuFU,0\r\n",
        "shop_rules-1.0.dist-info/WHEEL": "Root-Is-Purelib: true",
    }
    wheels = (package("shop-rules", "1.0", {"shop_rules.py": ""}, url=url) | listed for url in (None, "file:///a.whl"))
    indexed, direct = (describe("import shop_rules", each).packages for each in wheels)
    assert indexed == direct != {"shop-rules": "1.0"}


def test_leftover_and_unreadable_metadata(describe):
    """An image that copies one release over another has both versions. Without metadata, the source counts."""
    both = [package("shop-rules", version, RULES) for version in ("2.1", "2.0")]
    assert describe("import shop_rules", *both).packages == {"shop-rules": "2.0 and 2.1"}
    latin = {"shop_rules-2.1.dist-info/METADATA": "Name: shop-rules\nAuthor: Zo\xeb"}
    assert describe("import shop_rules", both[0] | latin).packages["shop_rules"].startswith("source ")


@pytest.mark.parametrize("place", ["site-packages.zip", "site-packages/rules-1.egg"])
def test_a_zip_file_without_metadata_counts_as_a_whole(tmp_path, place):
    """Its modules are no files."""
    found = []
    for limit in "12":
        (tmp_path / limit / place).parent.mkdir(parents=True)
        with zipfile.ZipFile(tmp_path / limit / place, "w") as archive:
            archive.writestr(zipfile.ZipInfo("rules.py"), f"LIMIT = {limit}")
        found.append(package_versions(frozenset({str(tmp_path / limit / place / "rules.py")}))["rules"])
    assert found[0] != found[1]


def test_only_the_imported_part_of_a_namespace_counts(describe):
    """Several packages share the directory."""
    parts = [package(f"acme-{name}", "1", {f"acme/{name}/__init__.py": ""}) for name in ("billing", "rules")]
    assert describe("from acme import rules", *parts).packages == {"acme-rules": "1"}


def test_a_missing_package_counts_and_the_standard_library_does_not(describe):
    """A command may do something else without it."""
    assert describe("import json, octopii.sql, shop_rules").packages == {"shop_rules": "not installed"}


def test_differences_name_the_nodes_and_are_limited():
    """Equal packages are left out."""
    versions = {1: {"a": "1", "b": "1"}, 2: {"a": "1", "b": "2", "c": "1"}, 3: {"a": "1", "b": "1"}}
    assert describe_package_differences(versions) == [
        "package b is 1 on nodes 1, 3 but 2 on node 2",
        "package c is not used on nodes 1, 3 but 1 on node 2",
    ]
    many = describe_package_differences({node: dict.fromkeys(map(str, range(50)), str(node)) for node in (1, 2)})
    assert many[MAX_NAMED_PACKAGES:] == ["40 more packages differ"]
