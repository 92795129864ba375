"""Keep libraries' INFO lines out of the default log, because they can have secrets, such as httpx's URLs."""

import logging
import re
import sys
from collections.abc import Iterable
from functools import cached_property
from importlib.metadata import Distribution, distributions

from rowlock.model.messages.error_text import is_library

_INSTALLED_PACKAGE = re.compile(r".*(?:site|dist)-packages[/\\](\w+)")


class LibraryFilter:
    """A log filter that passes a library's line only from WARNING on, or if a logger's level asks for it.

    The program itself may be installed, too. `handler_modules` are the names of the modules that have its handlers.
    """

    def __init__(self, handler_modules: Iterable[str]) -> None:
        self._handler_packages = {module.partition(".")[0] for module in handler_modules}

    def __call__(self, record: logging.LogRecord) -> bool:
        """Return whether to print the line. If not, hide it from the root logger's later handlers, too."""
        if record.levelno >= logging.WARNING or _is_asked_for(record.name) or self._is_own(record):
            return True
        # The line exists only because Rowlock has set the root logger to INFO. A handler that a lifespan has added
        # comes after this one, and skips a line below its own level.
        record.levelno = logging.NOTSET - 1
        return False

    def _is_own(self, record: logging.LogRecord) -> bool:
        package = record.name.partition(".")[0]
        if package == "rowlock" or self._is_own_file(record.pathname):
            return True
        # A library such as structlog can pass the program's line on, to a logger that is named after its module.
        file = getattr(sys.modules.get(record.name) or sys.modules.get(package), "__file__", None)
        return isinstance(file, str) and self._is_own_file(file)

    def _is_own_file(self, file: str) -> bool:
        if match := _INSTALLED_PACKAGE.match(file):
            return match[1] in self._own_packages
        return not is_library(file)

    @cached_property
    def _own_packages(self) -> set[str]:
        """The packages of each distribution that has a handler, or that was installed from a folder."""
        own = set(self._handler_packages)
        for distribution in distributions():
            packages = set(re.findall(r"(?m)^(\w+)(?:/.*)?\.py,", distribution.read_text("RECORD") or ""))
            if packages & self._handler_packages or _is_from_folder(distribution):
                own |= packages
        return own


def _is_asked_for(logger_name: str) -> bool:
    """Return whether the program has set a level that applies to this logger, instead of the root logger's INFO."""
    logger = logging.getLogger(logger_name)
    while logger.parent is not None and not logger.level:
        logger = logger.parent
    return logger.parent is not None or logger.level != logging.INFO


def _is_from_folder(distribution: Distribution) -> bool:
    """Return whether `pip install FOLDER` has installed it. conda's libraries look like that, too, but don't count."""
    origin = distribution.read_text("direct_url.json") or ""
    return '"dir_info"' in origin and "conda" not in (distribution.read_text("INSTALLER") or "")
