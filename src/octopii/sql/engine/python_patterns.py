r"""`django_regexp(text, lookup, pattern)`: the result of Python's `re.search`, for Django and SQLAlchemy.

Python's own engine backtracks, and its releases differ in their version of Unicode. So the pattern is rewritten for
RE2. A pattern with syntax that cannot be rewritten is an error in cluster version 4. From version 5 on, `REGEXP` gets
it unchanged, as it did in release 1.2. Indexes and checks call this function, so its results must never change.

RE2's `\w`, `\d`, `\s` and `\b` know only ASCII, and its `$` does not match before a final newline. For a pattern with
one of these, each character of the text is put between two ASCII marks that give its kind. So "é 1" becomes
"wéw   d1d", and RE2's `\b` and `$` hold between the marks exactly where Python's hold between the characters.

    d   a decimal digit            newline   a newline before which `$` matches
    w   another word character     space     other white space                    !   anything else
"""

import re
import sqlite3
import sys
from array import array
from contextlib import suppress
from functools import cache, lru_cache, partial
from typing import Final, NamedTuple

from octopii.sql.engine.patterns import CACHED_PATTERNS, REGEXP, check_length, search
from octopii.sql.functions import Function
from octopii.sql.messages import Value

_ALL_MARKS: Final = frozenset("dw\n !")
_MARKS: Final = {r"\d": frozenset("d"), r"\w": frozenset("dw"), r"\s": frozenset("\n ")}
_MARKS.update({name.upper(): _ALL_MARKS - marks for name, marks in _MARKS.items()})
_NEEDS_MARKS: Final = (*_MARKS, "$", r"\b", r"\B")
_KINDS: Final = {b"w": r"[\pL\pN_]+", b"d": r"\p{Nd}+", b" ": r"[\pZ\t-\r\x1c-\x1f\x85]+", b"\n": r"\n"}

_ANCHORS: Final = {"$": "(?m:$)", r"\A": r"\A", r"\Z": r"\z", r"\z": r"\z", r"\b": r"\b", r"\B": r"\B"}
_CONTROLS: Final = dict(zip("abfnrtv", b"\a\b\f\n\r\t\v", strict=True))
_SAME_WITHOUT_CASE: Final = ("iI\u0130\u0131", "\u0390\u1fd3", "\u03b0\u1fe3", "\ufb05\ufb06")  # only for Python

_SET: Final = r"\\[dDwWsS]|\\[pP](?:[A-Z]|\{\^?\w+\})"
_CHARACTER: Final = (
    r"\\x\{[0-9a-fA-F]{1,6}\}|\\x[0-9a-fA-F]{2}|\\u[0-9a-fA-F]{4}|\\U[0-9a-fA-F]{8}|\\[0-3][0-7]{2}|\\0[0-7]?"
    r"|\\[abfnrtv]|\\[^0-9A-Za-z]|[^\\]"
)
_FLAGS: Final = re.compile(r"(?:\(\?[imsu]+\))*")
_ITEM: Final = re.compile(rf"({_SET})|({_CHARACTER})(?:-({_CHARACTER}))?|\\.?", re.ASCII | re.DOTALL)
_TOKEN: Final = re.compile(
    r"(?P<repeat>[*+?]|\{(?:\d+,?\d*|,\d*)\})\??|(?P<anchor>[$^]|\\[AZzbB])"
    r"|(?P<open>\((?!\?)|\(\?P<[^>]+>|\(\?(?P<on>[is]*)(?:-(?P<off>[is]+))?:)"
    r"|\[(?P<negated>\^|(?!\^))(?P<items>(?:\\.|[^\\])(?:\\.|[^\\\]])*)\]"
    rf"|(?P<item>{_SET}|(?![.|()\[])(?:{_CHARACTER}))|\(\?..?|\\?.",
    re.ASCII | re.DOTALL,
)


class _Pattern(NamedTuple):
    for_re2: bytes
    is_marked: bool
    is_multiline: bool


class _UnknownSyntaxError(sqlite3.DataError):
    """The pattern may be meant for RE2. Exceeding a limit is different: RE2 would take `a{,20000}` for text."""


def _refused(what: str) -> _UnknownSyntaxError:
    if what.startswith("(?"):
        remedy = "there is no lookaround, comment or atomic group, and the only flags are a leading (?ims) or (?is:...)"
    elif what in ("(", ")", "["):
        remedy = r"it lacks its other bracket, or a \ before it"
    elif what.startswith("\\"):
        remedy = r"there are no backreferences, and a character is written as itself or like \u00e9"
    else:
        remedy = r"there are no possessive repeats, and a sign that stands for itself needs \ before it"
    return _UnknownSyntaxError(f"a pattern cannot have {what:.100} here: {remedy}")


def _code_point(character: str) -> int:
    if len(character) == 1:
        return ord(character)
    if character[1] in "xuU":
        return int(character[2:].strip("{}"), 16)
    if character[1] in "0123":
        return int(character[1:], 8)
    return _CONTROLS.get(character[1], ord(character[1]))


def _one_of(items: str, *, is_negated: bool, ignores_case: bool, mark: str) -> str:
    """Return the pattern for one character of a class, with its marks if `mark` is the pattern for any mark."""
    marks: set[str] = set()  # of the kinds of character that the class names, as with `\d`
    listed = ""  # the rest of the class, in the syntax of RE2
    for item in _ITEM.finditer(items):
        if item[1] in _MARKS:
            marks |= _MARKS[item[1]]
        elif item[1]:
            listed += item[1]
        elif item[2]:
            first = _code_point(item[2])
            last = _code_point(item[3] or item[2])
            if first > last:
                raise sqlite3.DataError(f"the range {item[0]} in a pattern ends before it begins; swap its ends")
            listed += rf"\x{{{first:x}}}-\x{{{last:x}}}"
            if ignores_case:
                listed += "".join(same for same in _SAME_WITHOUT_CASE if any(first <= ord(c) <= last for c in same))
        else:
            raise _refused(item[0])

    kinds = "".join(sorted(marks))
    if is_negated:  # the character must have none of the marks, and must not be listed either
        first_mark = f"[^{kinds}]" if kinds else mark
        character = f"[^{listed}]" if listed else "(?s:.)"
        return f"(?:{first_mark}{character}{mark})"
    choices = []
    if kinds:
        choices.append(f"[{kinds}](?s:.){mark}")
    if listed:
        choices.append(f"{mark}[{listed}]{mark}")
    return f"(?:{'|'.join(choices)})"


def _repeat(token: str) -> str:
    """RE2 takes `{,2}`, `{02}` and a very large count for text."""
    if len(token) == 1:
        return token
    counts = [each.lstrip("0") or each[:1] for each in token.replace("{,", "{0,")[1:-1].split(",")]
    if any(len(each) > len("1000") for each in counts):
        raise sqlite3.DataError("a pattern can repeat something at most 1000 times")
    return f"{{{','.join(counts)}}}"


def _check_not_posix(items: str) -> None:
    """Raise for a class such as `[[:alpha:]]`, which only RE2 knows. Its `items` end at the first `]`."""
    if posix := re.search(r"\[:\^?[a-z]+:$", items):
        raise _UnknownSyntaxError(rf"Python has no {posix[0]}] in a pattern; write \pL, \d, \w or \s")


def _anchor(text: str, *, is_multiline: bool, is_empty_text: bool) -> str:
    """Return the pattern for `^` or one of `_ANCHORS`."""
    if text == "^":
        return "(?m:^)" if is_multiline else r"\A"
    if text == r"\B" and is_empty_text:
        # Before Python 3.14, `\B` does not match an empty text, and the results here must never change. RE2's `\B`
        # does match an empty text, but its `\b` does not.
        return r"\b"
    return _ANCHORS[text]


def _group_ignores_case(opening: re.Match[str], *, outside: bool) -> bool:
    """Whether case is ignored within a group: `(?i:` turns that on, `(?-i:` turns it off, and others inherit it."""
    if "i" in (opening["on"] or ""):
        return True
    if "i" in (opening["off"] or ""):
        return False
    return outside


def _whole_pattern(body: str, flags: str, *, is_marked: bool) -> _Pattern:
    """Surround the rewritten tokens with the leading `flags`. The anchors and the marks take care of `(?m)`."""
    start = r"\A(?s:\C.\C)*?" if is_marked else ""  # a match begins between the marks of two characters
    flags_for_re2 = "".join(each for each in "is" if each in flags)
    return _Pattern(f"{start}(?{flags_for_re2}:{body})".encode(), is_marked, "m" in flags)


@lru_cache(CACHED_PATTERNS)
def _rewrite(pattern: str, is_empty_text: bool) -> _Pattern:
    """Rewrite a pattern of Python for RE2, token by token. Raises `sqlite3.DataError` if that is not possible.

    If the text needs marks, each token that matches a character has to match the two marks around it as well.
    """
    check_length(pattern.encode())
    flags = next(_FLAGS.finditer(pattern))[0]  # those at the beginning, such as "(?i)"
    is_marked = any(each in pattern for each in _NEEDS_MARKS)
    mark = r"\C" if is_marked else ""  # a mark is one byte, and `\C` matches any byte

    parts = []
    ignores_case = ["i" in flags]  # one item for the whole pattern, and one for each open group
    can_repeat = False  # whether the last token was a character, a class or the end of a group
    for token in _TOKEN.finditer(pattern, len(flags)):
        text = token[0]
        items = token["items"] or token["item"]  # a single character counts as a class with one item
        if items:
            _check_not_posix(items)
            parts.append(_one_of(items, is_negated=bool(token["negated"]), ignores_case=ignores_case[-1], mark=mark))
        elif token["repeat"] and can_repeat:
            parts.append(_repeat(token["repeat"]))
        elif token["anchor"]:
            parts.append(_anchor(text, is_multiline="m" in flags, is_empty_text=is_empty_text))
        elif token["open"]:
            is_capturing = token["on"] is None
            parts.append("(?:" if is_capturing else text)
            ignores_case.append(_group_ignores_case(token, outside=ignores_case[-1]))
        elif text == ")" and len(ignores_case) > 1:
            parts.append(text)
            ignores_case.pop()
        elif text == ".":
            parts.append(f"(?:{mark}.{mark})")
        elif text == "|":
            parts.append(text)
        else:
            raise _refused(text)
        can_repeat = bool(items) or text in (".", ")")
    if len(ignores_case) > 1:  # a group is still open
        raise _refused("(")
    return _whole_pattern("".join(parts), flags, is_marked=is_marked)


@cache
def _mark_table() -> bytes:
    """Return the mark of each code point. RE2 decides, because its version is a part of the program's name."""
    import re2  # clients do not need it

    characters = array("I", range(sys.maxunicode + 1)).tobytes().decode(f"utf-32-{sys.byteorder[0]}e", "replace")
    table = bytearray(b"!" * len(characters))
    for mark, kind in _KINDS.items():
        for run in re2.finditer(kind, characters):
            table[run.start() : run.end()] = mark * len(run[0])
    return bytes(table)


def _with_marks(text: str, *, is_multiline: bool) -> str:
    marks = text.translate(_mark_table()).encode()
    if not is_multiline:
        marks = marks[:-1].replace(b"\n", b" ") + marks[-1:]
    cells = bytearray(12 * len(text))  # three code points for each character, without a loop in Python
    cells[0::12] = cells[8::12] = marks
    memoryview(cells).cast("I")[1::3] = memoryview(text.encode("utf-32-le")).cast("I")
    return cells.decode("utf-32-le")


@lru_cache(CACHED_PATTERNS)  # the cache of `_rewrite` keeps no exceptions
def _is_for_re2(pattern: str) -> bool:
    """Whether only RE2 knows the syntax. If RE2 refuses it too, the user gets the advice of `_rewrite`."""
    try:
        _rewrite(pattern, False)
    except _UnknownSyntaxError:
        with suppress(sqlite3.DataError):
            search(pattern.encode(), b"")
            return True
    return False


def _search(value: Value, lookup: Value, pattern: Value, *, allows_re2: bool = False) -> Value:
    if value is None or pattern is None:
        return None
    text, source = (each if isinstance(each, str) else repr(each) for each in (value, pattern))  # `str` may warn
    if lookup == "__iregex":
        source = f"(?i){source}"
    if allows_re2 and _is_for_re2(source):
        return REGEXP.function(source, value)
    rewritten = _rewrite(source, not text)
    marked = _with_marks(text, is_multiline=rewritten.is_multiline) if rewritten.is_marked else text
    return search(rewritten.for_re2, marked.encode(), marks=len(marked) - len(text))


DJANGO_REGEXP: Final = Function("django_regexp", _search, arguments=3)
DJANGO_REGEXP_WITH_RE2: Final = Function("django_regexp", partial(_search, allows_re2=True), arguments=3)
