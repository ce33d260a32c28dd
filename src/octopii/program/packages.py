"""The installed packages that the user's modules import, and those that these require in turn.

A package counts by its version. If it was installed from a directory, a file or a git URL, its version often stays the
same from one release to the next, so its files count too. Compiled files do not, because two builds may differ.
"""

import contextlib
import functools
import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

import xxhash

if TYPE_CHECKING:
    from importlib.metadata import Distribution

NOT_INSTALLED = "not installed"
"""Stands for the version of an optional package that this host lacks."""

MAX_NAMED_PACKAGES = 10
"""Packages that a message names. Two images may differ in all of them."""

_REMEMBERED_IMPORTS = 128
"""Number of results that are kept, because a test suite starts many classes with the same imports."""

_SITE = re.compile(r"(.*[/\\](?:site|dist)-packages[^/\\]*)[/\\](.+)")
_BUILT = re.compile(r"^\.\.|\.(?:dist|egg)-info/|\.libs/|__pycache__|\.(?:pyc|pyd|so|dylib|dll)$")
"""Files that depend on the host or the installer: scripts, metadata and compiled code."""


def is_installed(path: str) -> bool:
    """Whether a module's file belongs to an installed package."""
    return "site-packages" in path or "dist-packages" in path


@functools.lru_cache(_REMEMBERED_IMPORTS)
def package_versions(paths: frozenset[str]) -> dict[str, str]:
    """Return what counts of each package, by its name. `paths` are the files of imported modules."""
    found: dict[str, str] = {}
    pending: list[Distribution] = []
    for match in filter(None, map(_SITE.fullmatch, sorted(paths))):
        site, file = Path(match[1]), match[2].replace("\\", "/")
        top_level = re.split(r"[./]", file)[0]
        if owners := list(_find_owners(site, file, top_level)):
            pending += owners
        elif top_level not in found:  # it was copied there
            found[top_level] = _hash_files(site, _python_files(site, top_level))
    while pending:
        package = pending.pop()
        name = re.sub(r"[-_.]+", "-", _read_field(package, "Name")).lower()
        if name not in found and name not in ("", "octopii"):
            found[name] = _describe(package)
            pending += _required(package)
    return found


def _find_owners(site: Path, file: str, top_level: str) -> Iterator["Distribution"]:
    """Several packages may share a namespace, so the list of files decides where there is one."""
    from importlib.metadata import distributions  # slow to import, and few state machines need it

    for package in distributions(path=[str(site)]):
        record = package.read_text("RECORD")
        if top_level in _top_levels(package) if record is None else f"\n{file}," in f"\n{record}":
            yield package


def _read_field(package: "Distribution", name: str) -> str:
    """Versions of Python differ in what `Distribution.metadata` does without the field or the file."""
    text = package.read_text("METADATA") or package.read_text("PKG-INFO") or ""
    found = re.search(rf"^{name}: *(\S+)", text, re.MULTILINE)
    return found[1] if found else ""


def _top_levels(package: "Distribution") -> list[str]:
    return (package.read_text("top_level.txt") or "").split()


def _required(package: "Distribution") -> Iterator["Distribution"]:
    """Yield the installed packages that it requires without an extra."""
    from importlib.metadata import PackageNotFoundError, distribution

    for requirement in package.requires or ():
        name = re.match(r"[\w.-]+", requirement)
        if name and not re.search(r";.*\bextra\b", requirement):
            with contextlib.suppress(PackageNotFoundError):
                yield distribution(name[0])


def _describe(package: "Distribution") -> str:
    version = _read_field(package, "Version") or "unknown"
    if package.read_text("direct_url.json") is None:
        return version
    site = Path(str(package.locate_file("")))
    unlisted = (file for each in _top_levels(package) for file in _python_files(site, each))
    return f"{version} ({_hash_files(site, package.files or unlisted)})"


def _python_files(site: Path, top_level: str) -> list[PurePosixPath]:
    files = [*site.glob(f"{top_level}.py"), *site.glob(f"{top_level}/**/*.py")]
    return [PurePosixPath(file.relative_to(site).as_posix()) for file in files]


def _hash_files(site: Path, files: Iterable[PurePosixPath]) -> str:
    digest = xxhash.xxh3_64()
    for file in sorted(map(str, files)):
        if not _BUILT.search(file):
            with contextlib.suppress(OSError):  # images often leave out tests and documents
                digest.update(f"{file!a}{xxhash.xxh3_64_hexdigest((site / file).read_bytes())}".encode())
    return f"source {digest.hexdigest()[:12]}"


def describe_package_differences(versions: Mapping[int, Mapping[str, str]]) -> list[str]:
    """Return a phrase for each package in which nodes differ. `versions` has the packages of each node, by its id."""
    phrases = []
    for name in sorted({name for each in versions.values() for name in each}):
        nodes: dict[str, list[str]] = {}
        for node, each in sorted(versions.items()):
            nodes.setdefault(each.get(name, "not used"), []).append(str(node))
        if len(nodes) > 1:
            found = (f"{version} on node{'s' * (len(ids) > 1)} {', '.join(ids)}" for version, ids in nodes.items())
            phrases.append(f"package {name} is {' but '.join(found)}")
    if (rest := len(phrases) - MAX_NAMED_PACKAGES) > 0:
        phrases[MAX_NAMED_PACKAGES:] = [f"{rest} more package{'s differ' if rest > 1 else ' differs'}"]
    return phrases
