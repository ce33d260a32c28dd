"""Finds initial values that are generated, such as `secret: str = token_hex()`, so that each node has its own."""

import ast
import contextlib
import functools
import re
import sys
from collections.abc import Mapping

from octopii.compat.init_state import source_statements
from octopii.typed.encoding.layouts import MAX_CACHED_LAYOUTS
from octopii.typed.evolution.defaults import find_varying_fields
from octopii.typed.fields.declarations import StateField
from octopii.typed.fields.values import DeclaredType
from octopii.typed.problems import declaration

_SUSPECT_CALL = re.compile(r"(token|secret|uuid|choice|generate|(?<![a-z])(u?rand|(utc)?now|(date)?time))[\w.]*\(")
"""Only such calls, and records whose factories vary, are evaluated again. Others may be slow or have effects."""


def require_constant_start(state_machine: object, again: object | None, fields: Mapping[str, StateField]) -> None:
    """Raise `TypeError` for a field whose default is generated, or that differs in a second new instance."""
    cls: type = type(state_machine)
    for name, value in vars(state_machine).items():
        if (field := fields.get(name)) is None:
            continue
        encode = field.declared_type.codec.encode
        # Most defaults are empty, and reading the source of a class takes long.
        is_generated = (
            field.default and value == field.default and _has_generated_default(cls, name, field.declared_type)
        )
        if is_generated or (again is not None and encode(value) != encode(vars(again).get(name, value))):
            with declaration(where := field.declared_type.where):
                raise TypeError(
                    f"{where} begins with another value each time, so the nodes would differ: give it a constant, and "
                    "set a secret or a start time with a command"
                )


@functools.lru_cache(MAX_CACHED_LAYOUTS)
def _has_generated_default(cls: type, name: str, declared_type: DeclaredType) -> bool:
    """Whether the source of a default gives two different values. Python itself evaluates it once in a process."""
    base = next(each for each in cls.__mro__ if name in vars(each))
    encode = declared_type.codec.encode
    may_use_factory = any(find_varying_fields(declared_type.records.values()))
    for statement in source_statements(base):
        match statement:
            case ast.AnnAssign(ast.Name(target), _, ast.expr() as default) | ast.Assign([ast.Name(target)], default):
                source = ast.unparse(default)
                is_suspect = may_use_factory or _SUSPECT_CALL.search(source.lower())
                # `next(ids)` gives every process the same value, although a second call gives another.
                if target == name and is_suspect and "next(" not in source:
                    # The expression may need names that are gone, such as the locals of a function.
                    with contextlib.suppress(Exception):
                        names = dict(vars(base)) | vars(sys.modules[base.__module__])  # a field may be called `uuid`
                        return encode(eval(source, names)) != encode(eval(source, names))
    return False
