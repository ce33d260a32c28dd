"""State that `__init__` declares, as in 0.1: `self.stock: dict[str, int] = {}`.

Python drops these annotations, so they are read from the source. Without source they declare nothing, and the
assignment raises the usual error, which names the class body as the remedy.
"""

import ast
import builtins
import inspect
from collections.abc import Container, Iterator
from types import FunctionType
from typing import Any, get_type_hints

from octopii.compat.deprecation import is_ours, warn, warn_program


def init_annotations(cls: Any, bases: list[type], *, declared: Container[str]) -> dict[str, Any]:
    """Return the types of the attributes that only an `__init__` of `bases` annotates, base first.

    Raises `TypeError` for an annotation that cannot be resolved.
    """
    found: dict[str, tuple[type, ast.expr]] = {}
    for base in bases:
        for name, annotation in _annotated_attributes(base):
            if name not in declared and name != "clock" and not _is_property(cls, name):
                found.setdefault(name, (base, annotation))
    if not found:
        return {}
    attributes = ", ".join(f"self.{name}" for name in found)
    if not cls.snapshot.__module__.startswith("octopii.typed"):
        # Since 1.0, a class with its own snapshots may have attributes of any type beside its state.
        if {"snapshot", "super"} <= set(inspect.unwrap(cls.snapshot).__code__.co_names):
            text = (
                f"{cls.__name__} overrides snapshot(), so super().snapshot() does not save {attributes}: move the "
                "annotation to the class body if it is state, and remove it if not"
            )
            warn_program(text, RuntimeWarning)
        return {}
    warn(f"{cls.__name__}: declaring state in __init__ ({attributes})", "write `name: <type>` in the class body")
    return {name: _resolve(base, name, annotation) for name, (base, annotation) in found.items()}


def _is_property(cls: type, name: str) -> bool:
    """Whether a descriptor of the user stores the attribute. Those of Octopii stand for inherited fields."""
    kind = type(inspect.getattr_static(cls, name, None))
    return hasattr(kind, "__set__") and not is_ours(kind)


def _annotated_attributes(cls: type) -> Iterator[tuple[str, ast.expr]]:
    """Yield each `self.name: annotation` of the class's own `__init__`, but not of functions inside it."""
    function = inspect.unwrap(vars(cls).get("__init__", None))
    if not inspect.isfunction(function) or not function.__code__.co_argcount:
        return
    code, nodes = function.__code__, source_statements(function)
    while nodes:
        match node := nodes.pop(0):
            case ast.AnnAssign(ast.Attribute(ast.Name(owner), name), annotation) if owner == code.co_varnames[0]:
                if name in code.co_names:  # the file may have changed since it was imported
                    yield name, annotation
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                pass
            case _:
                nodes[:0] = ast.iter_child_nodes(node)


def source_statements(defined: FunctionType | type) -> list[ast.AST]:
    """Return the body of a function or class; nothing if its source is missing."""
    try:
        source = inspect.getsource(defined)
        # `textwrap.dedent` fails if a comment or a line of a string begins at the margin.
        tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
    except (OSError, SyntaxError, TypeError):  # the last is for a class whose module has no file
        return []
    definition = next((node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef | ast.ClassDef)), None)
    return list(definition.body) if definition is not None and definition.name == defined.__name__ else []


def _resolve(cls: type, name: str, annotation: ast.expr) -> Any:
    def annotated() -> None: ...

    annotated.__annotations__[name] = ast.unparse(annotation)
    module = inspect.unwrap(vars(cls)["__init__"]).__globals__
    nested = {key: value for key, value in vars(cls).items() if key not in vars(builtins)}  # a command may be `set`
    try:
        return get_type_hints(annotated, module, nested, include_extras=True)[name]
    except NameError as error:
        raise TypeError(
            f"{cls.__name__}.__init__: cannot resolve the annotation of self.{name}: {error}; define the type at "
            "module level"
        ) from None
