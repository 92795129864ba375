"""Bring a person back to a form whose input was refused, with the error and what they have typed."""

from contextlib import suppress

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.errors import RowlockError
from rowlock.web.errors import status_and_message
from rowlock.web.page import PageContext, PageHandler, Refusal

_STATUSES = {400, 409}
"""Wrong input, and input for something that has changed meanwhile. Another try of the form can fix only these."""


def or_back_to(form: PageHandler, handler: PageHandler) -> PageHandler:
    """Return a handler that shows `form` if `handler` refuses its input. The form finds the error in `page.refusal`."""

    def handle(page: PageContext) -> Response:
        try:
            return handler(page)
        except (HTTPException, RowlockError) as error:
            status, message = status_and_message(error)
            if status not in _STATUSES or page.is_refresh:
                raise
            page.refusal = Refusal(status, message)
            with suppress(HTTPException, RowlockError):  # without the form, report the first error
                return form(page)
            raise

    return handle
