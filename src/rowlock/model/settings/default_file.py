"""Find the settings of an application that got none, and notice a file that was meant for it, but isn't read."""

import os
from collections.abc import Iterable, Mapping
from typing import cast

from msgspec.structs import replace

from rowlock.errors import SettingsError
from rowlock.model.settings.settings import Settings, UnreadFile, has_valid_form
lazy from rowlock.model.settings.reader import read_file

DEFAULT_FILE = "config/setting.json"
"""The file that `App` reads if it gets no settings. The path is relative to the working directory."""
NAMED_FILE = "rowlock.toml"
"""A file that its name gives to Rowlock, even if its content has a mistake."""
LIKELY_FILES = (NAMED_FILE, "config/settings.json")
"""The names under which people expect a file to be read."""


def default_settings() -> Settings:
    """Return the settings of `DEFAULT_FILE`, or the defaults if it isn't there. Raises `SettingsError`."""
    if _has_default_file():
        return Settings.load(DEFAULT_FILE)
    cure = 'Pass App(settings="{path}") to use it, or App(settings={{}}) to ignore it.'
    return noting_unread_file(Settings(), LIKELY_FILES, cure)


def noting_unread_file(settings: Settings, paths: Iterable[str], cure: str) -> Settings:
    """Return `settings` with a note that refuses the start, if one of these files has settings of Rowlock.

    `cure` is the advice of that refusal. In it, `{path}` stands for the file.
    """
    for path in filter(_has_settings, paths):
        message = f"{path} has settings of Rowlock, but this application doesn't read it. {cure.format(path=path)}"
        return replace(settings, _unread_file=UnreadFile(path, message))
    return settings


def _has_default_file() -> bool:
    """Return whether `DEFAULT_FILE` is there. A file that can't be read counts, so that loading it fails."""
    try:
        os.lstat(DEFAULT_FILE)
    except PermissionError:  # a working directory that this user can't enter isn't the program's own
        return os.path.lexists(os.curdir)
    except OSError:
        return False
    return True


def _has_settings(path: str) -> bool:
    """Return whether a file has settings of Rowlock. Except for `NAMED_FILE`, they must all be valid."""
    if not os.path.isfile(path):  # noqa: PTH113 - `Path.is_file` raises in a directory that this user can't enter
        return False
    try:
        content = read_file(path)
    except SettingsError:
        return path == NAMED_FILE
    return (path == NAMED_FILE or has_valid_form(content)) and _has_value(content)


def _has_value(content: object) -> bool:
    return not isinstance(content, Mapping) or any(map(_has_value, cast("Mapping[str, object]", content).values()))
