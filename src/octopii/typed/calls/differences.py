"""Warns the direct caller of a method, usually a unit test, if a cluster would do something else.

Nothing here raises or changes the call, because tests that passed with an earlier release have to pass.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from octopii.compat.deprecation import warn_program
from octopii.environment import Environment


@contextmanager
def warn_of_differences(environment: Environment) -> Iterator[None]:
    """Turn what the block raises, or asks a node to log, into warnings. It runs steps that only a cluster needs."""
    earlier = environment.on_warning
    texts: list[str] = []
    environment.on_warning = texts.append
    try:
        yield
    except Exception as error:  # noqa: BLE001  (see the module's docstring)
        texts.append(str(error))
    finally:
        environment.on_warning = earlier
    if texts:  # later ones mostly follow from the first
        warn_program(f"this call has another outcome on a cluster: {texts[0]}", RuntimeWarning)
