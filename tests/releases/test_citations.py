"""Whoever follows a message or an alert of any release into the present manual finds what it names."""

import re

import pytest

from tests.checks.tidy import project_files
from tests.manual.documents import ROOT
from tests.releases.citations import DIRECTORIES, RECORD, find_citations, read_from_history
from tests.releases.commits import COMMITS
from tests.releases.history import require_history

RECORDED = RECORD.read_text(encoding="utf-8").splitlines()


def leads_there(citation, *, may_follow_a_link):
    """Whether the page exists, and has the heading or a link that is named after the heading and leads to it."""
    name, _, heading = citation.partition(": ")
    page = ROOT / name
    if not heading or not page.exists():
        return page.exists()

    pages = [page]
    if may_follow_a_link:
        link = rf"\[{re.escape(heading)}\]\(([\w.-]+)#{heading.replace(' ', '-')}\)"
        pages += [page.parent / each for each in re.findall(link, page.read_text(encoding="utf-8"), re.IGNORECASE)]
    return any(f"# {heading}\n" in each.read_text(encoding="utf-8") for each in pages)


def test_what_releases_name_still_leads_there():
    """A section may move, if its earlier page keeps a link with the words of its heading."""
    assert [each for each in RECORDED if not leads_there(each, may_follow_a_link=True)] == []


def test_what_the_present_files_name_is_on_that_page():
    """Today's messages and alerts need no detour."""
    files = [ROOT / path for path in project_files() if path.startswith(DIRECTORIES)]
    texts = [file.read_text(encoding="utf-8", errors="replace") for file in files]
    citations = find_citations("".join(text for text in texts if "docs/" in text))
    assert "docs/operations.md: Replace a node" in citations
    assert [each for each in citations if not leads_there(each, may_follow_a_link=False)] == []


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
    assert not leads_there(citation, may_follow_a_link=True)


@pytest.mark.integration
def test_the_record_has_the_citations_of_every_release():
    """It agrees with the git history."""
    for release in COMMITS:
        require_history(release)
    assert read_from_history() == RECORDED, "run: python -m tests.releases.citations"
