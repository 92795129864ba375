"""Serve the dashboard's styles and scripts. They need no login, because the login page uses them.

Starlette's `StaticFiles` would parse the Range header, which can take seconds before its version 0.49.1
(CVE-2025-62727). These files are small, so they are sent whole, and no header is read.
"""

from pathlib import Path

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

_MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_FILES = {
    file.name: (file.read_bytes(), _MEDIA_TYPES[file.suffix])
    for file in Path(__file__).with_name("static").iterdir()
    if file.suffix in _MEDIA_TYPES
}


async def static_file(request: Request) -> Response:
    """Return the file that the path names. Raises HTTPException."""
    if (file := _FILES.get(request.path_params["name"])) is None:
        raise HTTPException(404)
    content, media_type = file
    return Response(content, media_type=media_type)
