"""A browser's view of the dashboard, without a browser: it keeps cookies and sends forms with their token."""

import html
import re
from typing import Any

from starlette.testclient import TestClient

from rowlock import Access

ADA, EVE = "ada", "eve"


def by_name(request: Any) -> Any:
    """Authorize by the name in the request: Ada has full access, Eve may read, others are denied."""
    return {ADA: Access(ADA, act=True, payloads=True), EVE: Access(EVE)}.get(request.headers.get("x-user"))


class Visitor:
    def __init__(self, asgi: Any, name: str | None = ADA, prefix: str = "") -> None:
        self.client = TestClient(asgi, headers={} if name is None else {"x-user": name}, follow_redirects=False)
        self.prefix = prefix

    def get(self, path: str, **headers: str) -> Any:
        return self.client.get(self.prefix + path, headers=headers)

    def text(self, path: str) -> str:
        """Fetch a page and return its text without tags."""
        response = self.get(path)
        assert response.status_code == 200, response.text
        body = response.text.partition("<body")[2].partition(">")[2]
        return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", body)).split())

    def post(self, path: str, headers: dict[str, str] | None = None, **fields: Any) -> Any:
        """Send a form as a page of the dashboard does."""
        if "rowlock_token" not in self.client.cookies:
            self.get("/login")
        data = {"token": self.client.cookies["rowlock_token"]} | fields
        return self.client.post(self.prefix + path, data=data, headers=headers or {})

    def text_after(self, response: Any) -> str:
        """Follow the redirect after a form and return the text of that page."""
        assert response.status_code == 303, response.text
        return self.text(response.headers["location"].removeprefix(self.prefix))
