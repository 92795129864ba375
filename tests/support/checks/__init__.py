"""What proves a page's examples, and would distract its readers. A module is named after its page.

`<!-- docs: check NAME -->` calls the function NAME at that place. Its argument has the page's names as attributes.
"""

from collections.abc import Callable
from contextlib import redirect_stdout
from io import StringIO
from pathlib import Path

from support.zygote import run_python


def printed(function: Callable[[], object]) -> list[str]:
    """Call the function, and return the lines that it prints."""
    with redirect_stdout(StringIO()) as output:
        function()
    return output.getvalue().splitlines()


def run_django_tests(module: str, code: str) -> None:
    """Write a module of tests into the page's Django project, and run it."""
    Path(f"{module}.py").write_text(code, encoding="utf-8")
    done = run_python("manage.py", "test", module, folder=Path.cwd(), timeout=120)
    assert done.returncode == 0, done.stderr
