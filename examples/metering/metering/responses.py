"""Turns the errors of a call into HTTP responses."""

import logging
import math

from fastapi.responses import JSONResponse
from octopii import (
    DiskFull,
    IdempotencyKeyReused,
    MemoryFull,
    NotApplied,
    OctopiiError,
    OutcomeUnknown,
    Overloaded,
    ResultNotKept,
    TooLarge,
)

from metering.meter import QuotaExceeded, UnknownTenant

logger = logging.getLogger(__name__)


def error_response(error: OctopiiError) -> JSONResponse:
    """Tell the caller what has happened to the request, and whether to repeat it."""
    status, detail = _describe(error)
    if status >= 500:  # Octopii's own text can name hosts and code, so only the log gets it
        logger.error("a call has failed: %r", error)

    headers = {}
    if error.retryable:
        seconds = error.retry_after if isinstance(error, Overloaded) else None
        headers["Retry-After"] = str(math.ceil(seconds or 1))
    return JSONResponse({"detail": detail}, status, headers)


def _describe(error: OctopiiError) -> tuple[int, object]:
    match error:
        case UnknownTenant():
            return 404, str(error)
        case QuotaExceeded():
            return 409, str(error)
        case ResultNotKept(was_rejected=True):
            return 410, "an earlier request with this Idempotency-Key was rejected"
        case ResultNotKept():
            return 410, "the request was applied, but its result is not available; do not repeat it"
        # The next three cases are kinds of NotApplied, so they have to come before it.
        case IdempotencyKeyReused():
            # FastAPI's OpenAPI document promises this form for every 422.
            text = "this Idempotency-Key was used for a different request"
            return 422, [{"loc": ["header", "idempotency-key"], "msg": text, "type": "key_reused"}]
        case TooLarge():
            return 413, "the request is too large; it has changed nothing"
        case MemoryFull() | DiskFull():
            return 507, "the service is full; this request has changed nothing"
        # This includes Overloaded. It has to come before OutcomeUnknown, because an OverloadTimeout is both.
        case NotApplied():
            return 503, "the service is unavailable; this request has changed nothing"
        case OutcomeUnknown():
            return 504, "the request may have been applied; repeat it with the same Idempotency-Key"
        case _:  # such as ApplyFailed, which is a bug in the class
            return 500, "internal error"
