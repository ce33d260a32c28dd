"""A program that says `transactional=False` also has the name of the same code without these words."""

import pytest
from msgspec.structs import replace

from octopii import Config
from octopii.program import Program, ProgramName
from octopii.replica.disk.checkpoint import Checkpoint
from octopii.replica.disk.local_program import describe_local_program

PROGRAM = Program(code="a" * 12, code_without_keyword="b" * 12, runtime=("py3.12",))
WITH_KEYWORD = f"{PROGRAM.code}-py3.12"
WITHOUT_KEYWORD = f"{PROGRAM.code_without_keyword}-py3.12"


def describe(saved, program=PROGRAM, *, name=None):
    config = Config(node_id=1, rolling_deploys=True, program=name)
    return describe_local_program(config, program, saved, is_only_member=False, last_index=9, follows_until=0)


@pytest.mark.parametrize(
    "saved",
    [
        Checkpoint(None),
        Checkpoint(PROGRAM.code, program=WITHOUT_KEYWORD),
        Checkpoint(PROGRAM.code, program=WITH_KEYWORD, is_standby=True),
    ],
    ids=["new member", "has served without the keyword", "standby"],
)
def test_program_with_the_keyword_runs_the_commands_of_both_names(saved):
    local = describe(saved)
    assert local.runs(WITH_KEYWORD)
    assert local.runs(WITHOUT_KEYWORD)


def test_node_that_serves_under_the_name_with_the_keyword_has_no_second_name():
    assert not describe(Checkpoint(PROGRAM.code, program=WITH_KEYWORD)).runs(WITHOUT_KEYWORD)


def test_program_that_the_user_has_named_has_no_second_name():
    assert not describe(Checkpoint(None), name="v1").runs(WITHOUT_KEYWORD)


def test_change_of_packages_is_noticed_under_the_second_name():
    before = replace(PROGRAM, packages={"rules": "1.0"})
    saved = Checkpoint(PROGRAM.code, program=str(ProgramName.from_program(before, before.code_without_keyword)))
    assert describe(saved, before).runs(WITHOUT_KEYWORD)
    assert not describe(saved, replace(PROGRAM, packages={"rules": "2.0"})).runs(WITHOUT_KEYWORD)
