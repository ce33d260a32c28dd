"""Models of pydantic 2. This module never imports pydantic before the user has."""

import sys
from typing import Any


def is_model(cls: Any) -> bool:
    """Whether `cls` is a model class of pydantic 2."""
    base = getattr(sys.modules.get("pydantic.main"), "BaseModel", None)
    return base is not None and hasattr(base, "model_validate") and isinstance(cls, type) and issubclass(cls, base)


def field_hints(model: Any) -> dict[str, Any] | None:
    """Return a hint for each field that checks what the model declares, or None if the fields do not tell it all."""
    if any(field.metadata for field in model.model_fields.values()):
        return None
    return {name: field.annotation for name, field in model.model_fields.items()}
