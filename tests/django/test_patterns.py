"""`__regex` and `__iregex` give the result of Python's `re`, that of RE2 for its own syntax, or an error."""

import random
import re
import sqlite3
import sys
import unicodedata
import warnings

import pytest

from octopii import sql
from octopii.django import DjangoSqlite
from octopii.sql.engine.python_patterns import DJANGO_REGEXP
from octopii.sql.messages import Failure, Statement
from octopii.state_machine import environment_of
from tests.sql.member import Member

LETTERS = "aAbkK\u212asſiIİıéÉßẞσςΣд中1٣²_ \u00a0\x1c\v\n\n\n-.!wd\u0301\0😀"
ESCAPES = r". \w \W \d \D \s \S \n \x61 \u00e9 \141 \0 \. \- \é { } ] {} {a}"
ATOMS = [*ESCAPES.split(), *LETTERS]
RANGES = r"\w \W \d \D \s \S a-z A-Z é-ü \x00-\x7f \b \] ^ - $"
ITEMS = [*RANGES.split(), *LETTERS]
ANCHORS = ["^", "$", "$", r"\A", r"\Z", r"\b", r"\b", r"\B"]
REPEATS = ["", "", "", "", "*", "+", "?", "*?", "{2}", "{,2}", "{1,}", "{,}", "{01,2}?", "{0}"]
REFUSED = r"(?=a) (?<!a) (a)\1 a*+ (?>a) (?x)a (?a)\w (?m:$) [[:alpha:]] \N{DASH} a)(b a{1001} a{999999999}"
SIGNS = [*"\\\\[]()^$-?*+{},|:Pixab10 ", "(?"]


def matches(pattern, text, lookup="__regex"):
    """Return the result of the function."""
    return DJANGO_REGEXP.function(text, lookup, pattern)


def random_pattern(rng, depth=0):
    """Return a pattern that has only supported syntax, but may be invalid."""
    parts = []
    for _ in range(rng.randint(1, 3)):
        kind = rng.random()
        if kind < 0.25:
            parts.append(rng.choice([*ANCHORS, "|"]))
            continue
        if kind < 0.45:
            atom = f"[{rng.choice(['', '^'])}{''.join(rng.choices(ITEMS, k=rng.randint(1, 3)))}]"
        elif kind < 0.6 and depth < 2:
            atom = f"{rng.choice(['(', '(?:', '(?i:', '(?-i:', '(?s:'])}{random_pattern(rng, depth + 1)})"
        else:
            atom = rng.choice(ATOMS)
        parts.append(atom + rng.choice(REPEATS))
    return "".join(parts)


def compare(rng, pattern):
    """Compare the results for some texts, unless Python refuses the pattern."""
    lookup = rng.choice(["__regex", "__iregex"])
    try:
        with warnings.catch_warnings(action="ignore"):
            compiled = re.compile("(?i)" * (lookup == "__iregex") + pattern)
    except re.error:
        return
    for _ in range(12):
        text = "".join(rng.choices(rng.choice([LETTERS, pattern + "\n"]), k=rng.randint(0, 4)))
        if text or r"\B" not in pattern or sys.version_info < (3, 14):
            assert matches(pattern, text, lookup) == bool(compiled.search(text)), (pattern, lookup, text)


@pytest.mark.parametrize("count", [200, pytest.param(30_000, marks=pytest.mark.heavy)])
def test_random_patterns_match_as_in_python(count):
    """Those with supported syntax are never refused. Random signs may be."""
    rng = random.Random(count)
    for _ in range(count):
        compare(rng, rng.choice(["", "", "(?m)", "(?s)"]) + random_pattern(rng))
        try:
            compare(rng, "".join(rng.choices(SIGNS, k=rng.randint(1, 6))))
        except sqlite3.DataError:
            pass


@pytest.mark.heavy
def test_every_character_has_the_class_and_the_case_that_it_has_in_python():
    """Characters that this Python does not know yet are left out."""
    known = [each for each in map(chr, range(sys.maxunicode + 1)) if unicodedata.category(each) not in ("Cn", "Cs")]
    for name in (r"\w", r"\W", r"\d", r"\D", r"\s", r"\S"):
        assert matches(rf"\A{name}+\Z", "".join(re.findall(name, "".join(known)))), name
    cased = "".join(each for each in known if each.lower() != each or each.upper() != each)
    for letter in cased:
        same = re.findall(f"(?i){letter}", cased)
        assert matches(f"^{letter}+\\Z", "".join(same), "__iregex"), letter
        assert not matches(letter, re.sub(f"(?i){letter}", "", cased), "__iregex"), letter


def test_unicode_properties_and_long_repeats():
    r"""Python has no `\pL`. A class of all scripts is no larger than one of ASCII."""
    assert [matches(r"^\pL+$", each) for each in ("Zoë", "Дарья", "a1")] == [True, True, False]
    assert [matches(r"^[\p{Greek}\d-]\PL", each) for each in ("σ1", "-1", "a1", "σσ")] == [True, True, False, False]
    assert matches(r"^\w{1,1000}$", "é" * 1000)
    assert (matches(None, "a"), matches("a", None), matches(r"^\d$", 7)) == (None, None, True)


@pytest.mark.parametrize("pattern", REFUSED.split())
def test_other_patterns_are_refused_in_cluster_version_4(pattern):
    """RE2 has no such syntax, or would take it for something else."""
    with pytest.raises(sqlite3.DataError):
        matches(pattern, "a")


def test_the_limit_on_a_text_counts_only_its_own_bytes():
    """The marks that the function adds are no part of it."""
    assert matches(r"^\w{1,1000}$", "a" * 90_000) is False
    with pytest.raises(sqlite3.DataError, match="a text of 300,000 bytes"):
        matches(r"^\w{1,1000}$", "a" * 300_000)


def test_the_function_waits_for_cluster_version_4():
    """Earlier entries that called it have failed. `REGEXP` stays as it is."""
    member, query = Member(cls=DjangoSqlite), r"SELECT django_regexp('é', '__regex', '\w'), 'é' REGEXP '\w'"
    environment = environment_of(member.state_machine.clock)
    environment.cluster_version = 3
    for reply in (member.execute(query), member.read(query)):
        assert isinstance(reply, Failure)
        assert reply.message == "no such function: django_regexp"
    environment.cluster_version = 4
    assert member.read(query).rows == member.execute(query).rows == [(1, 0)]


def look_up(pattern, text, lookup="__regex"):
    """Return the reply of a member with the newest cluster version."""
    return Member().execute(Statement("SELECT django_regexp(?, ?, ?)", [[text, lookup, pattern]]))


@pytest.mark.parametrize(
    ("pattern", "lookup", "found", "missed"),
    [
        ("^[[:alpha:]]+$", "__regex", "abc", "a]"),
        ("^[[:alpha:]]+$", "__regex", b"abc", "abc\n"),
        ("^[_[:lower:][:digit:]]+$", "__iregex", "A_1", "-"),
        (r"\Qa.b\E", "__regex", "a.b", "axb"),
        ("a(?i)BC", "__regex", "abc", "Abc"),
        (r"(?<n>\w)", "__regex", "e", "é"),
        ("(?m:^b)", "__regex", "a\nb", "ab"),
        (r"(?U)a\12", "__regex", "a\n", "a"),
    ],
)
def test_a_pattern_with_the_syntax_of_re2_matches_as_in_release_1_2(pattern, lookup, found, missed):
    r"""All of it follows RE2's rules, including its `\w` and `$`."""
    assert [look_up(pattern, text, lookup).rows for text in (found, missed, None)] == [[(1,)], [(0,)], [(None,)]]


@pytest.mark.parametrize(
    ("pattern", "text", "result"),
    [(r"^\w+$", "café\n", 1), ("^a{,2}$", "aa", 1), (r"\bcaf\b", "café", 0), ("[z-a]", None, None), (7, 17, 1)],
)
def test_a_result_of_cluster_version_4_stays(pattern, text, result):
    """Indexes and checks depend on it."""
    assert look_up(pattern, text).rows == [(result,)]


@pytest.mark.parametrize("pattern", ["a{,2000}", "a{,20000}", "a{1000000000}", "(?=a)", r"(a)\1", "a*+", "[[:no:]]"])
def test_a_pattern_that_re2_cannot_run_stays_refused(pattern):
    """The error is that of cluster version 4. RE2 would silently take the long repeats for text."""
    with pytest.raises(sqlite3.DataError) as earlier:
        matches(pattern, "a")
    assert look_up(pattern, "a") == Failure(sqlite3.SQLITE_ERROR, f"django_regexp(): {earlier.value}")


@pytest.mark.parametrize("run", [Member.execute, Member.read, Member.begin])
def test_the_syntax_of_re2_waits_for_cluster_version_5(run):
    """Until then it fails with the text of release 1.3, even if another member of the process has cached it."""
    query = "SELECT django_regexp('a', '__regex', '[[:alpha:]]')"
    run(Member(), query)
    member = Member()
    environment = environment_of(member.state_machine.clock)
    environment.cluster_version = 4
    refusal = r"django_regexp(): Python has no [:alpha:] in a pattern; write \pL, \d, \w or \s"
    assert run(member, query) == Failure(sqlite3.SQLITE_ERROR, refusal)
    environment.cluster_version = 5
    assert run(member, query).rows == [(1,)]


def test_a_check_with_the_syntax_of_re2_survives_a_snapshot():
    """The restored member accepts and rejects rows by it."""
    member = Member("CREATE TABLE t (a CHECK (django_regexp(a, '__regex', '[[:alpha:]]')))").restored()
    member.execute("INSERT OR IGNORE INTO t VALUES ('a'), ('1')")
    assert member.read("SELECT a FROM t").rows == [("a",)]


def test_a_subclass_keeps_its_own_function_of_that_name():
    """The function of a new cluster version does not replace it."""

    class Own(sql.SqliteStateMachine):
        sql_functions = (sql.Function("django_regexp", lambda *_: "own", arguments=3),)

    assert Member(cls=Own).read("SELECT django_regexp('', '', '')").rows == [("own",)]
