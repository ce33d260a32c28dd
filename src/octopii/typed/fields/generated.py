"""Finds defaults such as `secret: str = token_hex()`. Python evaluates them once, so each process has its own value."""

import ast
import contextlib
import sys
from collections.abc import Iterator, Mapping

from octopii.compat.init_state import source_statements
from octopii.typed.fields.declarations import StateField


def find_generated_defaults(state_machine: object, fields: Mapping[str, StateField]) -> Iterator[str]:
    """Yield the fields that have their default, if a call in its source gives two different values."""
    # Most defaults are empty, and reading the source of a class takes long.
    unchanged = {
        name for name, field in fields.items() if field.default and getattr(state_machine, name) == field.default
    }
    for base in type(state_machine).__mro__:
        own = unchanged & vars(base).keys()
        unchanged -= own
        for statement in source_statements(base) if own else ():
            match statement:
                case ast.AnnAssign(ast.Name(name), _, ast.expr() as default) | ast.Assign([ast.Name(name)], default):
                    if name in own and _varies(default, base, fields[name]):
                        yield name


def _varies(default: ast.expr, cls: type, field: StateField) -> bool:
    if any(isinstance(node, ast.Call) for node in ast.walk(default)):
        # The expression may need names that are gone, such as the locals of a function.
        with contextlib.suppress(Exception):
            code = compile(ast.Expression(default), cls.__name__, "eval")
            values = (eval(code, vars(sys.modules[cls.__module__]), dict(vars(cls))) for _ in range(2))
            return len(set(map(field.declared_type.codec.encode, values))) > 1
    return False
