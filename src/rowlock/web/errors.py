"""Reject malformed requests, and explain every failure."""

import re
from urllib.parse import urlsplit

from sqlalchemy.exc import DBAPIError
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import PlainTextResponse, Response
from starlette.types import Scope

from rowlock.errors import DatabaseError, NotFound, RowlockError, SettingsError
from rowlock.model.messages.log import log
from rowlock.worker.monitoring.error_log import describe_error, log_failure

MAX_URL_BYTES = 32_768
MAX_HEADER_BYTES = 131_072  # a Kerberos ticket alone can have 64 kB
_HEADER_OVERHEAD_BYTES = 32  # as HTTP/2 counts it, so that the number of headers is bounded, too


def refusal_if_too_large(scope: Scope) -> Response | None:
    """Return the response to a request that is too large to parse. Some servers have no limit of their own.

    It is plain text, because a page would read the request's cookies.
    """
    if len(scope["path"]) + len(scope["query_string"]) > MAX_URL_BYTES:
        return PlainTextResponse("The URL is too long. Check the link.", 414)
    if sum(len(name) + len(value) + _HEADER_OVERHEAD_BYTES for name, value in scope["headers"]) > MAX_HEADER_BYTES:
        return PlainTextResponse("The request's headers are too large. Delete this site's cookies.", 431)
    return None


def check_request(request: Request) -> None:
    """Raise HTTPException for a request that no route could handle."""
    path = request.scope["path"]
    query = request.scope["query_string"]
    try:
        urlsplit(f"//{request.headers.get('host', '')}")
    except ValueError:
        raise HTTPException(400, "The Host header isn't valid. Check your proxy's configuration.") from None
    if "\0" in path or b"%00" in query or not query.isascii():
        raise HTTPException(400, "The URL contains an invalid character. Check the link.")
    if any(len(id) > 19 or int(id) >= 2**63 for id in re.findall(r"/([0-9]+)(?=/|$)", path)):
        raise HTTPException(404, "This id is too large. Check the link.")


def status_and_message(error: HTTPException | RowlockError) -> tuple[int, str]:
    """Return the status and the message for an error that the dashboard or the API has raised on purpose."""
    if isinstance(error, HTTPException):
        return error.status_code, error.detail
    if isinstance(error, SettingsError):
        return 503, "One of the dashboard's settings is wrong. See its log for details."
    status = 404 if isinstance(error, NotFound) else 503 if isinstance(error, DatabaseError) else 400
    return status, f"{str(error)[:1].upper()}{str(error)[1:]}"


def report_error(request: Request, error: Exception) -> tuple[int, str]:
    """Return the status and the message of an error page. Details that can contain secrets go only to the log."""
    match error:
        case ClientDisconnect():
            return 400, "The request is incomplete."
        case SettingsError():
            log.error("the dashboard can't respond: %s", error)
            return status_and_message(error)
        case HTTPException() | RowlockError():
            return status_and_message(error)
        case DBAPIError():
            log.error("a query of the dashboard failed at %r: %s", request.scope["path"], describe_error(error))
            return 503, (
                "The database didn't complete the query. A migration or another transaction may hold a lock. "
                "Try again in a moment. The dashboard's log has the error."
            )
        case _:
            log_failure(error, "the dashboard failed at %r", request.scope["path"])
            return 500, "The dashboard had an unexpected error. Its log has the traceback."
