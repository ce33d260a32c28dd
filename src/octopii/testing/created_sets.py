"""Tells from its source whether a state machine creates sets, whose order differs between processes."""

import ast
import functools
import inspect
import sys

from octopii.state_machine import StateMachine, find_parts, unwrap

_IGNORE_ORDER = ("sorted", "len")


def creates_sets(state_machine: StateMachine) -> bool:
    """Whether the modules of its classes create a set that they do not sort at once. Without a source, they may."""
    parts = [state_machine, *(part for _, part in find_parts(state_machine))]
    classes = frozenset(base for part in parts for base in type(unwrap(part)).__mro__)
    modules = {cls.__module__ for cls in classes}
    own = [name for name in modules if name.partition(".")[0] not in {"octopii", *sys.stdlib_module_names}]
    return any(_module_creates_sets(name, classes) for name in own)


@functools.lru_cache
def _module_creates_sets(name: str, classes: frozenset[type]) -> bool:
    try:
        module = sys.modules[name]
        statements = ast.parse(inspect.getsource(module)).body
    except (KeyError, OSError, TypeError, SyntaxError):
        return True

    def is_unrelated(statement: ast.stmt) -> bool:
        cls = vars(module).get(statement.name) if isinstance(statement, ast.ClassDef) else None
        return isinstance(cls, type) and issubclass(cls, StateMachine) and cls not in classes

    return any(_has_set(statement) for statement in statements if not is_unrelated(statement))


def _has_set(node: ast.AST) -> bool:
    match node:
        case ast.Set() | ast.SetComp() | ast.Call(ast.Name("set" | "frozenset")):
            return True
        case ast.Call(ast.Name(function), _, []) if function in _IGNORE_ORDER:  # with a `key`, ties keep their order
            return False
    return any(map(_has_set, ast.iter_child_nodes(node)))
