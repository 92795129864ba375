"""Builds the README for PyPI, where relative links lead nowhere."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hatchling.metadata.plugin.interface import MetadataHookInterface

_CODE_OR_RELATIVE_LINK = re.compile(
    r"^```.*?^```|(?P<image>!?)\[(?P<text>[^\]]+)\]\((?!\w+:|#)(?P<path>[^)\s]+)\)", re.DOTALL | re.MULTILINE
)
_PAGE = re.compile(r"docs/(?P<name>[^#]+)\.md(?P<anchor>#.*)?")


def for_pypi(readme: str, urls: Mapping[str, str], tag: str) -> str:
    """Point relative links at the documentation's site, or else at the tag's files on GitHub.

    `urls` is `[project.urls]`. If it has no address for a link, only the link's text stays.
    """
    repository, site = urls.get("Repository"), urls.get("Documentation")

    def rewritten(found: re.Match[str]) -> str:
        image, text, path = found.group("image", "text", "path")
        if path is None:
            return found[0]
        if site is not None and (page := _PAGE.fullmatch(path)):
            folder = re.sub(r"(^|/)index/$", r"\1", f"{page['name']}/")
            return f"[{text}]({site.rstrip('/')}/{folder}{page['anchor'] or ''})"
        if repository is None:
            return "" if image else text
        return f"{image}[{text}]({repository.rstrip('/')}/{'raw' if image else 'blob'}/{tag}/{path})"

    return _CODE_OR_RELATIVE_LINK.sub(rewritten, readme)


class ReadmeHook(MetadataHookInterface):
    """The source of the field `readme`."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Set the field."""
        readme = Path(self.root, "README.md").read_text(encoding="utf-8")
        text = for_pypi(readme, metadata.get("urls", {}), f"v{metadata['version']}")
        metadata["readme"] = {"content-type": "text/markdown", "text": text}
