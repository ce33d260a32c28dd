"""The installed packages that the user's modules import, and those that these require in turn.

A package counts by its version. A team's own package often keeps its version from one release to the next, so the files
count too if it was installed from a directory, a file or a git URL. Installers leave no trace of a directory of wheels,
so any wheel of pure Python counts with the hashes that it lists. Compiled files never count: two builds may differ.
"""

import base64
import contextlib
import functools
import hashlib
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

_SITE = re.compile(r"(.*/(?:site|dist)-packages[^/]*(?:/[^/]+\.egg)?)/(.+)")
_BUILT = re.compile(r"^\.\.|\.(?:dist|egg)-info/|\.libs/|__pycache__|\.(?:pyc|pyd|so(?:\.\d+)*|dylib|dll)$")
"""Files that depend on the host or the installer: scripts, metadata and compiled code."""

_Needed = tuple["Distribution", frozenset[str]]
"""A package, and those of its extras that are asked for."""


def is_installed(path: str) -> bool:
    """Whether a module's file belongs to an installed package."""
    return "site-packages" in path or "dist-packages" in path


@functools.lru_cache(_REMEMBERED_IMPORTS)
def package_versions(paths: frozenset[str]) -> dict[str, str]:
    """Return what counts of each package, by its name. `paths` are the files of imported modules."""
    found: dict[str, set[str]] = {}  # an image may have the metadata of several versions
    pending: list[_Needed] = []
    for match in filter(None, (_SITE.fullmatch(Path(each).as_posix()) for each in paths)):
        site, top_level = Path(match[1]), re.split(r"[./]", match[2])[0]
        if owners := list(_find_owners(site, match[2], top_level)):
            pending += ((each, frozenset()) for each in owners)
        elif top_level not in found:  # it was copied there
            found[top_level] = {_hash_files(site, _python_files(site, top_level))}
    seen = set[tuple[str, str, frozenset[str]]]()
    while pending:
        package, extras = pending.pop()
        name, version = _normalize(_read_field(package, "Name")), _read_field(package, "Version")
        if (name, version, extras) not in seen and name != "octopii":
            seen.add((name, version, extras))
            found.setdefault(name, set()).add(_describe(package, version))
            pending += _required(package, extras)
    return {name: " and ".join(sorted(versions)) for name, versions in found.items()}


def _normalize(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name.strip()).lower()


def _read(package: "Distribution", file: str) -> str:
    """Return the text of a file of metadata; empty if there is none, or it is not UTF-8."""
    try:
        return package.read_text(file) or ""
    except (OSError, ValueError):
        return ""


def _read_field(package: "Distribution", name: str) -> str:
    """Versions of Python differ in what `Distribution.metadata` does without the field or the file."""
    found = re.search(rf"^{name}: *(\S+)", _read(package, "METADATA") or _read(package, "PKG-INFO"), re.MULTILINE)
    return found[1] if found else ""


def _find_owners(site: Path, file: str, top_level: str) -> Iterator["Distribution"]:
    """Several packages may share a namespace, so the list of files decides where there is one."""
    from importlib.metadata import distributions  # slow to import, and few state machines need it

    for package in distributions(path=[str(site)]):
        record = _read(package, "RECORD")
        has_file = f"\n{file}," in f"\n{record}" if record else top_level in _read(package, "top_level.txt").split()
        if has_file and _read_field(package, "Name"):
            yield package


def _required(package: "Distribution", extras: frozenset[str]) -> Iterator[_Needed]:
    """Yield the installed packages that it requires with these extras, on any platform."""
    from importlib.metadata import distributions

    for requirement in package.requires or ():
        wanted = re.match(r"([\w.-]+) *(?:\[(.*?)\])?", requirement)
        conditions = set(map(_normalize, re.findall(r"""\bextra *== *["'](.*?)["']""", requirement)))
        if wanted and (not conditions or conditions & extras):
            its_extras = frozenset(map(_normalize, (wanted[2] or "").split(","))) - {""}
            installed = [each for each in distributions(name=wanted[1]) if _read_field(each, "Name")]
            # Only the first directory on the path is imported from.
            yield from ((each, its_extras) for each in installed if _site(each) == _site(installed[0]))


def _site(package: "Distribution") -> Path:
    return Path(str(package.locate_file("")))


def _describe(package: "Distribution", version: str) -> str:
    if _read(package, "direct_url.json"):
        site, top_levels = _site(package), _read(package, "top_level.txt").split()
        unlisted = (file for each in top_levels for file in _python_files(site, each))
        return f"{version} ({_hash_files(site, package.files or unlisted)})"
    listed = re.findall(r"^(.+),(\w+=.+),\d*\s*$", _read(package, "RECORD"), re.MULTILINE)
    is_pure = "root-is-purelib: true" in _read(package, "WHEEL").lower()
    return f"{version} ({_source_digest(listed)})" if listed and is_pure else version


def _python_files(site: Path, top_level: str) -> list[PurePosixPath]:
    files = [site] if site.is_file() else [*site.glob(f"{top_level}.py"), *site.glob(f"{top_level}/**/*.py")]
    return [PurePosixPath(file.relative_to(site).as_posix()) for file in files]  # a ZIP file counts as a whole


def _hash_files(site: Path, files: Iterable[PurePosixPath]) -> str:
    """Hash them as `RECORD` does, so that a wheel counts the same however it was installed."""
    hashes = []
    for file in map(str, files):
        if not _BUILT.search(file):
            with contextlib.suppress(OSError):  # images often leave out tests and documents
                digest = base64.urlsafe_b64encode(hashlib.sha256((site / file).read_bytes()).digest())
                hashes.append((file, f"sha256={digest.decode().rstrip('=')}"))
    return _source_digest(hashes)


def _source_digest(hashes: Iterable[tuple[str, str]]) -> str:
    counted = sorted(each for each in hashes if not _BUILT.search(each[0]))
    return f"source {xxhash.xxh3_64_hexdigest(ascii(counted).encode())[:12]}"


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


def describe_needed_packages(needed: Mapping[str, str], installed: Mapping[str, str]) -> str:
    """List the packages that differ, as in `tzdata==2025.1 (here: tzdata==2025.2)`. The remedy needs all of them."""
    phrases = []
    for name in sorted({*needed, *installed}):
        wanted = needed.get(name, NOT_INSTALLED)
        found = installed.get(name, NOT_INSTALLED)
        if wanted != found:
            pin = _requirement(name, wanted)
            own_pin = _requirement(name, found)
            phrases.append(f"{pin} (here: {'other files' if own_pin == pin else own_pin})")
    return ", ".join(phrases)


def _requirement(name: str, description: str) -> str:
    """Return a result of `package_versions` as pip takes it. A package that was copied has no version."""
    if description == NOT_INSTALLED:
        return f"no {name}"
    version = re.sub(r" ?\(?source \w+\)?", "", description)
    return f"{name}=={version}" if version else name
