"""Whoever follows a message or an alert into the manual finds what it names."""

import re

import pytest

from tests.checks.tidy import project_files
from tests.manual.documents import ROOT

_BREAK_IN_A_STRING = re.compile(r"""["']\n *f?["']""")
_CITATION = re.compile(r"""(?:["']([A-Z][^"'\n]+)["']\s+in\s+)?(docs/[\w/-]+\.md)""")


def find_citations(text):
    """Return what a text names, as pairs of a heading and a page. The heading may be empty."""
    return set(_CITATION.findall(_BREAK_IN_A_STRING.sub("", text)))


def leads_there(heading, name):
    page = ROOT / name
    return page.exists() and (not heading or f"# {heading}\n" in page.read_text(encoding="utf-8"))


def test_what_the_source_and_the_deployment_files_name_is_on_that_page():
    files = [ROOT / path for path in project_files() if path.startswith(("src", "deploy"))]
    texts = [file.read_text(encoding="utf-8", errors="replace") for file in files]
    citations = find_citations("".join(text for text in texts if "docs/" in text))
    assert ("Replace a node", "docs/operations.md") in citations
    assert [each for each in citations if not leads_there(*each)] == []


@pytest.mark.parametrize(
    "source",
    [
        '"see docs/nothing.md."',
        'See "Replace a node" in docs/guide.md.',
        '"see \'No such "\n  f"part\' in docs/guide.md."',
    ],
)
def test_a_citation_that_leads_nowhere_is_noticed(source):
    """The heading may continue in the next line of the source."""
    (citation,) = find_citations(source)
    assert not leads_there(*citation)
