"""Claim forms, and the keys of advisory locks (C1, C6, M2)."""

import copy
import pickle
import re
from dataclasses import FrozenInstanceError, fields
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Any
from uuid import UUID

import pytest

from rowlock import AdvisoryLock, Lease
from rowlock.errors import DeclarationError

MILLISECOND = timedelta(milliseconds=1)


# --- leases and row locks ------------------------------------------------------------------------------------


def test_a_lease_knows_its_seconds_if_they_were_given() -> None:
    # contract: Q5 M2
    assert Lease().seconds is None, "the settings say it"
    assert Lease(30).seconds == 30.0
    assert Lease(timedelta(minutes=2)).seconds == 120.0
    assert [Lease(0.1).seconds, Lease(7200).seconds] == [0.1, 7200.0]
    assert type(Lease(5).seconds) is float


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: Lease(0.0999), r"Lease: seconds is 0\.0999 s, .* 100 ms to 2 d"),
        (lambda: Lease(timedelta(days=2) + MILLISECOND), r"seconds is 172,800\.001 s"),
        (lambda: Lease(0), "seconds is 0 s"),
        (lambda: Lease(float("nan")), "seconds is nan"),
    ],
)
def test_a_duration_out_of_bounds_is_refused(make: Any, words: str) -> None:
    # contract: M2 C1
    with pytest.raises(DeclarationError, match=words):
        make()


@pytest.mark.parametrize("wrong", [b"30", True, object()])
def test_another_kind_of_duration_is_a_type_error(wrong: Any) -> None:
    # contract: M2 Z1
    with pytest.raises(DeclarationError, match=r"Lease: .*not a timedelta, seconds or a string"):
        Lease(wrong)


@pytest.mark.parametrize("form", [Lease(), Lease(5), AdvisoryLock("a-{b}")])
def test_a_claim_form_is_immutable(form: Any) -> None:
    # contract: C1
    assert pickle.loads(pickle.dumps(form)) == copy.deepcopy(form) == form
    assert hash(copy.copy(form)) == hash(form)
    with pytest.raises(FrozenInstanceError):
        setattr(form, fields(form)[0].name, 1)


def test_claim_forms_have_a_readable_repr() -> None:
    # contract: Z1
    assert [repr(Lease()), repr(Lease(5)), repr(AdvisoryLock("{a}"))] == ["Lease()", "Lease(5)", "AdvisoryLock('{a}')"]
    assert Lease() != Lease(30)


# --- templates of keys ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("template", "names", "key"),
    [
        ("accounts-{account}", ("account",), "accounts-1"),
        ("one for all", (), "one for all"),
        ("{a}{b}:{a}", ("a", "b"), "12:1"),
        ("{{{a}}}", ("a",), "{1}"),
        ("a{{b}}c", (), "a{b}c"),
        ("{account id}", ("account id",), "1"),
    ],
)
def test_a_template_is_literals_and_fields(template: str, names: Any, key: str) -> None:
    # contract: C6
    lock = AdvisoryLock(template)
    assert (lock.template, lock._fields) == (template, names)
    assert lock._render(range(1, len(names) + 1)) == key


@pytest.mark.parametrize(
    ("template", "words"),
    [
        ("", "blank"),
        (" \t", "blank"),
        ("a\0", "NUL"),
        ("\ud800", "surrogate"),
        ("é" * 513, "1,026 bytes"),
        ("{}", "placeholder {}, which isn't a column"),
        ("{0}", "placeholder {0}, which isn't a column"),
        ("{ }", "isn't a column"),
        ("{a.b}", "an attribute of {a.b}"),
        ("{a[0]}", "an attribute of {a[0]}"),
        ("{a!r}", "an attribute of {a}"),
        ("{a:x}", "an attribute of {a}"),
        ("{a:{b}}", "an attribute of {a}"),
        ("{a", "unmatched brace"),
        ("a}", "unmatched brace"),
        ("{a{b}}", "unmatched brace"),
    ],
)
def test_an_invalid_template_is_refused_with_a_fix(template: str, words: str) -> None:
    # contract: C6 J5
    with pytest.raises(DeclarationError, match=f"AdvisoryLock: the template.*{re.escape(words)}"):
        AdvisoryLock(template)


def test_another_kind_of_template_is_a_type_error() -> None:
    # contract: C6 Z1
    with pytest.raises(DeclarationError, match="the template is 5, not a str"):
        AdvisoryLock(5)  # type: ignore[arg-type]


def test_template_length_is_limited() -> None:
    # contract: C6
    assert AdvisoryLock("é" * 512)._fields == ()


# --- keys ----------------------------------------------------------------------------------------------------


class Kind(Enum):
    FIRST = 1


class Word(StrEnum):
    ONE = "one"


class Mixed(str, Enum):  # noqa: UP042  # str() returns "Mixed.ONE", not the value
    ONE = "one"


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("a b", "a b"),
        (7, "7"),
        (UUID("12345678123456781234567812345678"), "12345678-1234-5678-1234-567812345678"),
        (date(2026, 1, 2), "2026-01-02"),
        (datetime(2026, 1, 2, 3, 4), "2026-01-02 03:04:00"),  # noqa: DTZ001
        (datetime(2026, 1, 2, 3, 4, tzinfo=UTC), "2026-01-02 03:04:00+00:00"),
        (datetime(2026, 1, 2, 5, 4, tzinfo=timezone(timedelta(hours=2))), "2026-01-02 03:04:00+00:00"),
        (Decimal("1.50"), "1.5"),
        (Decimal("1.5"), "1.5"),
        (Decimal("1E+2"), "100"),
        (Decimal(100), "100"),
        (Decimal("-0.00"), "0"),
        (Decimal("NaN"), "NaN"),
        (Decimal("1234567890123456789012345678901234567890.10"), "1234567890123456789012345678901234567890.1"),
        (b"\x00\xff", "00ff"),
        (bytearray(b"\x01"), "01"),
        (memoryview(b"\x01"), "01"),
        (Kind.FIRST, "1"),
        (Word.ONE, "one"),
        (Mixed.ONE, "one"),
    ],
)
def test_a_value_has_one_canonical_string(value: object, text: str) -> None:
    # contract: C6
    key = AdvisoryLock("k-{a}")._render([value])
    assert key == f"k-{text}"
    assert type(key) is str


def test_a_null_or_an_empty_column_is_part_of_the_lock_key() -> None:
    # contract: C6
    assert AdvisoryLock("{a}-{b}")._render(["x", None]) == "x-None"
    assert AdvisoryLock("one for all")._render([]) == "one for all"
    assert AdvisoryLock("{a}")._render([""]) == ""


def test_usual_keys_are_plain_text() -> None:
    # contract: C6
    assert AdvisoryLock("{a}-{b}")._render([1, 2]) == "1-2"
    assert AdvisoryLock("{a}/{b}/{a}")._render(["x", "y"]) == "x/y/x"
    assert AdvisoryLock("accounts-{a}")._render(["eu-1 [2,3]"]) == "accounts-eu-1 [2,3]"
