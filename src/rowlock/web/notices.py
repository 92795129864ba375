"""The notice that the next page shows, and where a person goes whose form has come without a login."""

from urllib.parse import quote, urlsplit

NOTICE_COOKIE = "rowlock_notice"
NOT_LOGGED_IN = "Nothing was changed by your last request, because your login had expired. Try again."
NOT_LOGGED_IN_COOKIE = quote(NOT_LOGGED_IN, safe="")
NOT_LOGGED_IN_MAX_AGE_S = 3_600
"""How long that notice waits for the next login."""


def page_of_form(base: str, action: str, referer: str) -> str:
    """Return the page that had a form, for after the login. `action` and the result are paths below `base`."""
    try:
        url = urlsplit(referer)
    except ValueError:
        url = urlsplit("")
    path = action
    if url.path.startswith(f"{base}/"):
        path = f"{url.path.removeprefix(base)}?{url.query}".rstrip("?")
    if path.endswith("/change"):  # without its parameters, this is no page
        path = path.removesuffix("/change") + "/jobs"
    return "/" + path.lstrip("/\\")  # "//" would name a host
