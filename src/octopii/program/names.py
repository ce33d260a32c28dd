"""The name of a program, such as `a75ec42b7c55-py3.11-pkg5d1f03c2`. The log, the disk and messages have its string."""

import re
from collections.abc import Iterable, Mapping
from typing import Self

import msgspec
import xxhash

from octopii.program.description import Program

_PARTS = re.compile(r"(?P<base>(?:(?P<code>[0-9a-f]{12})-py3\.)?.*?)(?P<packages>-pkg[0-9a-f]{8})?", re.DOTALL)


class ProgramName(msgspec.Struct, frozen=True, order=True):
    """A name that Octopii has derived, or that the user has chosen. It is empty while the log names no program."""

    base: str = ""
    """The hash of the code with the versions of Python and SQLite, or the user's own name."""
    packages: str = ""
    """The result of `packages_digest`; empty if the name stands for any packages."""
    code: str = ""
    """The hash with which `base` begins; empty if the user has chosen the name."""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Take any string apart, so that `str` returns it unchanged."""
        parts = _PARTS.fullmatch(text)
        assert parts is not None
        return cls(**parts.groupdict(""))

    @classmethod
    def from_report(cls, name: str, packages: str) -> Self:
        """Join a name and a digest of packages, which members report separately."""
        return cls.parse(name + packages)

    @classmethod
    def from_program(cls, program: Program, code: str = "") -> Self:
        """Derive the name of a program that the user has not named. `code` chooses another of its `codes`."""
        return cls.from_report("-".join((code or program.code, *program.runtime)), packages_digest(program.packages))

    def __str__(self) -> str:
        return self.base + self.packages

    def adds_packages(self, *, to: str) -> bool:
        """Whether this is a stored name followed by a digest of packages."""
        return bool(self.packages) and self.base == to

    def stands_for(self, other: Self) -> bool:
        """Whether a program with the other name may apply the commands that the log has under this name."""
        return self.base == other.base and self.packages in ("", other.packages)

    def find_packages(self, lists: Iterable[dict[str, str]]) -> dict[str, str]:
        """Return the list with the digest in this name; empty if there is none. So a wrong list is never shown."""
        return next((each for each in lists if packages_digest(each) == self.packages), {})


def packages_digest(packages: Mapping[str, str]) -> str:
    """Return the end of a derived name, which stands for these versions; empty if there are no packages."""
    digest = xxhash.xxh3_64_hexdigest(ascii(sorted(packages.items())).encode())
    return f"-pkg{digest[:8]}" if packages else ""
