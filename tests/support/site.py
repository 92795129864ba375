"""The built documentation in Chromium. `python -m support.site < FILE` prints the first three hits for each line."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urljoin

from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.staticfiles import StaticFiles

from support.browser import browser, served

SITE = Path(__file__).parents[2] / "site"


class Reader:
    def __init__(self, page: Any, root: str) -> None:
        self.page, self.root = page, root
        self.hits = page.get_by_role("listbox", name="Search results").get_by_role("option")

    def open(self, address: str) -> None:
        """Go to a page, and open the search."""
        self.page.goto(urljoin(self.root, address))
        self.page.locator(".md-search__button").click()

    def search(self, query: str) -> list[str]:
        """Return the addresses of the hits, from the site's root."""
        field, status = self.page.get_by_role("combobox"), self.page.get_by_role("dialog").get_by_role("status")
        field.fill("")
        self.hits.first.wait_for(state="detached")
        field.fill(query)
        # The dialog shows "No results" until the worker has answered, so a query without hits ends in a timeout.
        status.filter(has_text=" result").filter(has_not_text="No").wait_for()
        return [each.removeprefix(self.root) for each in self.hits.evaluate_all("all => all.map(a => a.href)")]


@contextmanager
def reader() -> Iterator[Reader]:
    """Serve the site below a path, as GitHub Pages does. Raises LookupError without a browser."""
    host = Starlette(routes=[Mount("/rowlock", StaticFiles(directory=SITE, html=True))])
    with served(host) as address, browser() as chromium:
        yield Reader(chromium.new_page(), f"{address}/rowlock/")


if __name__ == "__main__":
    with reader() as visitor:
        visitor.open("")
        for question in filter(None, map(str.strip, sys.stdin)):
            print(question, *visitor.search(question)[:3], sep="\n    ")
