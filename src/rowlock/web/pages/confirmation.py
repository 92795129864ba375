"""Ask in which schemas a queue or a limit should change."""

from collections.abc import Collection

from starlette.responses import Response

from rowlock.admin.schemas.scope import format_names
from rowlock.web.page import PageContext, Refusal


def confirmed_schemas(page: PageContext) -> list[str] | None:
    """Return the database names that the form may change, or None if the user has to confirm them first."""
    if not (page.scope.has_several or page.param("confirmed")):
        return list(page.scope.databases)
    if not page.param("confirmed"):
        return None
    if not (names := page.params("schema")):
        page.refusal = Refusal(400, "Choose at least one schema.")
        return None
    return list(dict.fromkeys(names))


def ask_for_schemas(
    page: PageContext, path: str, question: str, button: str, *fields: str, offered: Collection[str] = ()
) -> Response:
    """Show a form that names the schemas, and sends these fields of the request to `path` again.

    It offers the schemas of the request, or else those in `offered`, or else all.
    """
    values = {name: page.raw_param(name) or "" for name in fields}
    schemas = list(dict.fromkeys(page.params("schema") or offered or page.scope.databases))
    return page.render(
        "confirmation.html", schemas=schemas, menu_path=path, question=question, button=button, fields=values
    )


def schemas_phrase(page: PageContext, names: Collection[str]) -> str:
    """Return the words that say in which schemas something has changed. Without tenants, there are none."""
    return f" in {page.scope.in_words(names)}" if page.scope.has_several or page.is_one_schema else ""


def failure_notice(failed: Collection[str]) -> str:
    """Return the sentence that names the schemas in which a change has failed, if there are any."""
    return f" The change failed in {format_names(failed)}. Try again there." if failed else ""
