"""The pages and headings of the manual that the source and the deployment files of all releases name.

Installed releases keep sending their users there. `python -m tests.releases.citations` records the list from the git
history, so that it can be checked in a copy without that history.
"""

import re
from pathlib import Path

from tests.releases.commits import COMMITS, lines_with

RECORD = Path(__file__).with_name("citations.txt")
DIRECTORIES = ("src", "deploy")

_BREAK_IN_A_STRING = re.compile(r"""["']\n *f?["']""")
_CITATION = re.compile(r"""(?:["']([A-Z][^"'\n]+)["']\s+in\s+)?(docs/[\w/-]+\.md)""")


def find_citations(text):
    """Return what a text names, each as "PAGE" or as "PAGE: HEADING"."""
    found = _CITATION.findall(_BREAK_IN_A_STRING.sub("", text))
    return {f"{page}: {heading}" if heading else page for heading, page in found}


def read_from_history():
    """Return the citations of all releases, sorted."""
    return sorted(find_citations("".join(lines_with("docs/", release, DIRECTORIES) for release in COMMITS)))


if __name__ == "__main__":
    RECORD.write_text("\n".join(read_from_history()) + "\n", encoding="utf-8")
