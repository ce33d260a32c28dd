"""A class with commands has to say whether they are transactions."""

import pytest

from octopii import CommandError, Replicated, TypedStateMachine, command, query
from octopii.state_machine import ClockDriver
from octopii.version import CLASS_CHECKS_VERSION


class Logins(TypedStateMachine):
    failures: int = 0

    @command
    def log_in(self) -> None:
        self.failures += 1
        raise CommandError("wrong password")


class Counting(Logins, transactional=False):
    pass


def failures_after_login(cls):
    logins = cls()
    with pytest.raises(CommandError):
        logins.log_in()
    return logins.failures


def test_class_without_a_choice_is_refused_with_both_answers():
    with pytest.raises(
        TypeError, match=r"Logins has to choose .* write transactional=False .* or derive it from Replicated"
    ):
        Logins()


def test_subclass_may_choose_to_keep_the_changes():
    assert failures_after_login(Counting) == 1


def test_subclass_may_choose_transactions_by_a_further_base():
    class Undoing(Logins, Replicated):
        pass

    assert failures_after_login(Undoing) == 0


def test_choice_is_inherited():
    class Branch(Counting):
        pass

    assert failures_after_login(Branch) == 1


def test_class_without_commands_has_nothing_to_choose():
    class Rates(TypedStateMachine):
        percent: int = 19

        @query
        def read(self) -> int:
            return self.percent

    assert Rates().read() == 19


def test_caller_needs_no_choice():
    """A client or worker that only imports the class keeps working."""
    with pytest.raises(CommandError, match="wrong password"):
        Counting().apply(Logins.log_in.encode())


class Base(TypedStateMachine, transactional=True):
    pass


class Overriding(Logins, Base, transactional=False):
    pass


@pytest.mark.parametrize("base", [Replicated, Base])
def test_keyword_of_one_base_does_not_end_the_transactions_of_another(base):
    class Both(Counting, base):
        pass

    assert failures_after_login(Both) == 0


def test_class_with_both_choices_among_its_bases_may_name_its_own():
    class Both(Counting, Base, transactional=False):
        pass

    assert failures_after_login(Both) == 1


def test_keyword_that_ends_the_transactions_of_a_base_is_inherited():
    class Branch(Overriding, Base):
        pass

    assert failures_after_login(Branch) == 1


def test_replicated_class_is_transactional_whatever_its_other_bases_say():
    class Both(Overriding, Replicated):
        pass

    assert failures_after_login(Both) == 0


def create_in_command(cluster_version):
    class Gate(Replicated):
        failures: int = -1

        @command
        def reset(self) -> None:
            self.failures = Logins().failures

    gate = Gate()
    ClockDriver(gate).set_cluster_version(cluster_version, None)
    gate.apply(Gate.reset.encode())
    return gate.failures


def test_command_cannot_create_an_instance_without_a_choice():
    with pytest.raises(TypeError, match="Logins has to choose"):
        create_in_command(CLASS_CHECKS_VERSION)


def test_command_of_an_earlier_cluster_version_creates_it_as_it_did():
    assert create_in_command(CLASS_CHECKS_VERSION - 1) == 0


def test_undeclared_attribute_names_a_way_out_that_is_not_refused():
    class Raw(Replicated):
        def __init__(self):
            self.raw = b""

        def snapshot(self):
            return self.raw

    with pytest.raises(TypeError, match=r"or derive from TypedStateMachine with transactional=False$"):
        Raw()
