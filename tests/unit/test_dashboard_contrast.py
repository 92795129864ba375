"""The dashboard's text can be read on each of its backgrounds, in light and dark mode (D1)."""

import re
from importlib.resources import files

import pytest

STYLES = (files("rowlock.web") / "static" / "dashboard.css").read_text()
MIN_CONTRAST = 4.5
"""What WCAG 2 asks of small text, at level AA."""


def luminance(colour: str) -> float:
    digits = colour if len(colour) == 6 else "".join(each * 2 for each in colour)
    channels = [each / 255 for each in bytes.fromhex(digits)]
    red, green, blue = (each / 12.92 if each <= 0.04045 else ((each + 0.055) / 1.055) ** 2.4 for each in channels)
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue


def contrast(*colours: str) -> float:
    darker, lighter = sorted(map(luminance, colours))
    return (lighter + 0.05) / (darker + 0.05)


def test_contrast_has_the_known_values() -> None:
    assert contrast("000", "fff") == pytest.approx(21)
    assert contrast("ffffff", "767676") == pytest.approx(4.54, abs=0.01)


@pytest.mark.parametrize("mode", [0, 1], ids=["light", "dark"])
def test_all_text_has_enough_contrast(mode: int) -> None:  # contract: D1
    palette = dict(re.findall(r"--([\w-]+): #(\w+)", re.findall(r":root \{([^}]*)", STYLES)[mode]))
    texts = set(re.findall(r"[ {]color: ([^;]+);", STYLES)) - {"inherit"}
    names = {each.removeprefix("var(--").removesuffix(")") for each in texts}
    backgrounds = [name for name in palette if name == "panel" or name.endswith("bg")]
    pairs = [(text, background) for text in names - {"bg"} for background in backgrounds]
    pairs += [("bg", "accent"), ("bg", "bad")]  # the filled buttons

    assert ("faint", "bad-bg") in pairs
    contrasts = {(text, background): contrast(palette[text], palette[background]) for text, background in pairs}
    assert {pair: value for pair, value in contrasts.items() if value < MIN_CONTRAST} == {}
