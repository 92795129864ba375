"""What proves a page's examples, and would distract its readers. A module is named after its page.

`<!-- docs: check NAME -->` calls the function NAME at that place. Its argument has the page's names as attributes.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import redirect_stdout
from io import StringIO


def printed(function: Callable[[], object]) -> list[str]:
    """Call the function, and return the lines that it prints."""
    with redirect_stdout(StringIO()) as output:
        function()
    return output.getvalue().splitlines()
