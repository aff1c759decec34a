"""Turns failures into HTTP statuses and JSON bodies."""

from http import HTTPStatus

from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse

from tocsin import errors

_STATUSES = {
    errors.InvalidArgument: 400,
    errors.NotAllowed: 403,
    errors.NotFound: 404,
    errors.AlreadyExists: 409,
    errors.Conflict: 409,
    errors.FailedPrecondition: 409,
    errors.RevisionCompacted: 410,
    errors.Overloaded: 429,
    errors.OutcomeUnknown: 503,
    errors.Unavailable: 503,
    errors.DeadlineExceeded: 504,
}


def status_of(error: errors.ApiError | HTTPException) -> int:
    if isinstance(error, HTTPException):
        return error.status_code
    if error.reason == "UNAUTHENTICATED":
        return 401
    return next((status for kind, status in _STATUSES.items() if isinstance(error, kind)), 502)


def error_response(error: errors.ApiError | HTTPException) -> JSONResponse:
    status = status_of(error)
    headers = {"WWW-Authenticate": "Bearer"} if status == 401 else {}
    if isinstance(error, HTTPException):
        headers.update(error.headers or {})
        error = errors.ApiError(error.detail)
    optional = {
        "field": error.field,
        "hint": error.hint,
        "metadata": dict(error.metadata),
        "violations": violations_of(error),
    }
    body = {
        "reason": error.reason or HTTPStatus(status).name,
        "message": error.message,
        **{key: value for key, value in optional.items() if value},
    }
    return JSONResponse({"error": body}, status, headers)


def violations_of(error: errors.ApiError) -> list[dict[str, str]]:
    return [{"field": field, "message": message} for field, message in error.violations]
