"""Whether a program may replay a history follows from the facts alone."""

import msgspec
import pytest

from octopii.backup.replay_decision import ArchiveFacts, Decision, DirectoryFacts, decide
from octopii.program import Program, ProgramName

CODE, OTHER = "a" * 12, "b" * 12
PROGRAM = msgspec.structs.replace(Program(), code=CODE, runtime=("py3.12",))
OWN_NAME, OTHER_PYTHON, OTHER_NAME = map(ProgramName.parse, (f"{CODE}-py3.12", f"{CODE}-py3.11", f"{OTHER}-py3.12"))
UNNAMED, V1, V2 = map(ProgramName.parse, ("", "v1", "v2"))
CONSENT = Decision()
RULES = {"rules": "1.0"}
WITH_RULES = ProgramName.from_program(msgspec.structs.replace(PROGRAM, packages=RULES))

CASES = {
    "no commands": (DirectoryFacts(5, set(), OTHER), CONSENT),
    "the log names this program": (DirectoryFacts(5, {OWN_NAME}, OTHER), CONSENT),
    "the log names other code": (
        DirectoryFacts(5, {OWN_NAME, OTHER_NAME}, CODE),
        Decision(error=f"commands of program {OTHER_NAME} after entry 5, but this is code {CODE}"),
    ),
    "the log names another Python": (
        DirectoryFacts(5, {OWN_NAME, OTHER_PYTHON}, CODE),
        Decision(warning=f"program {OTHER_PYTHON} has applied the entries after 5, but this is {OWN_NAME}"),
    ),
    "a trial contradicts the name": (
        DirectoryFacts(5, {OWN_NAME}, CODE, next_snapshot=9, differs=True),
        Decision(error="does not lead to the state and results that the node had at entry 9"),
    ),
    "the node has run this code": (DirectoryFacts(5, {UNNAMED}, CODE), CONSENT),
    "the node has run unknown code": (DirectoryFacts(5, {UNNAMED}), Decision(warning="it is not known")),
    "the node has run other code": (DirectoryFacts(5, {UNNAMED}, OTHER), Decision(error=f"code {OTHER} has applied")),
    "a trial speaks for other code": (
        DirectoryFacts(5, {UNNAMED}, OTHER, next_snapshot=9),
        Decision(warning="both lead to the same state at entry 9"),
    ),
    "the user has named this program": (DirectoryFacts(5, {V2}, CODE, V2), CONSENT),
    "this code belongs to another name": (
        DirectoryFacts(5, {V1, V2}, CODE, V2),
        Decision(error="commands of program v1, but this is the code of v2"),
    ),
    "the node's code belongs to another name": (
        DirectoryFacts(5, {V1}, OTHER, V2),
        Decision(warning="it is not known"),
    ),
    "this code has taken the next snapshot": (DirectoryFacts(5, {V1}, CODE, next_snapshot=9), CONSENT),
    "unknown code has taken the next snapshot": (
        DirectoryFacts(5, {V1}, "", next_snapshot=9),
        Decision(warning="it is not known"),
    ),
    "other packages follow unnamed commands": (
        DirectoryFacts(5, {UNNAMED, WITH_RULES}, CODE, package_lists=[RULES]),
        Decision(warning="needs rules==1.0 (here: no rules); acknowledged writes can change"),
    ),
    "a trial with other packages differs": (
        DirectoryFacts(5, {WITH_RULES}, CODE, next_snapshot=9, differs=True, package_lists=[RULES]),
        Decision(error="needs rules==1.0"),
    ),
    "an archive with a wrong list of packages": (
        ArchiveFacts(5, {WITH_RULES: {CODE}}, package_lists=[{"rules": "0.9"}]),
        Decision(warning=f'another state; look for "packages {WITH_RULES.packages[1:]}"'),
    ),
    "an archive of 1.3, which has no list of packages": (
        ArchiveFacts(5, {WITH_RULES: {CODE}}),
        Decision(warning=f'another state; look for "packages {WITH_RULES.packages[1:]}"'),
    ),
    "an archive without commands": (ArchiveFacts(5, {}), CONSENT),
    "an archive of this code": (ArchiveFacts(5, {UNNAMED: {CODE}, V1: {CODE}, OWN_NAME: {CODE}}), CONSENT),
    "an archive of unknown code": (ArchiveFacts(5, {UNNAMED: {"", CODE}}), Decision(warning="it is not known")),
    "an archive of other code": (
        ArchiveFacts(5, {UNNAMED: {CODE, OTHER}}),
        Decision(error=f"need code {OTHER}, but"),
    ),
    "an archive of a program that the user has named": (
        ArchiveFacts(5, {UNNAMED: {""}, V1: {OTHER}}),
        Decision(error=f"need program v1, code {OTHER}, but"),
    ),
    "an archive of another program": (
        ArchiveFacts(5, {OTHER_NAME: {OTHER}}),
        Decision(error=f"need program {OTHER_NAME}, but"),
    ),
    "an archive with two doubts": (
        ArchiveFacts(5, {OTHER_PYTHON: {CODE}}, has_several_seeds=True),
        Decision(warning=f"but this is {OWN_NAME}, which may lead to another state; members with different hash seeds"),
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_the_facts_decide_between_error_warning_and_consent(case):
    """The table has a part of each text."""
    facts, expected = CASES[case]
    found = decide(facts, PROGRAM)
    assert (bool(found.error), bool(found.warning)) == (bool(expected.error), bool(expected.warning))
    assert expected.error in found.error
    assert expected.warning in found.warning


@pytest.mark.parametrize("facts", [DirectoryFacts(5, {UNNAMED}, OTHER), ArchiveFacts(5, {UNNAMED: {OTHER}})])
def test_a_program_whose_code_is_unknown_gets_a_warning(facts):
    """It may be the code that has applied the commands."""
    assert decide(facts, Program()).warning.startswith("it is not known")
