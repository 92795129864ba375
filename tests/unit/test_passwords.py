"""No output shows a password, whatever characters a database's URL has."""

from pathlib import Path
from urllib.parse import quote

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from sqlalchemy import create_engine
from sqlalchemy.engine import URL

from rowlock.errors import UnsupportedDatabase
from rowlock.model.messages.masking import mask_urls, masked_url
from rowlock.store.connections.targets import url_of
from rowlock.store.driver_errors import address_text
from support.cli import commands

PIECES = [*":/?#[]@&;=,%+ \n'\"\\é", "a", "5432", "://", "%40", "?password=", "&password=", "&%70assword=", "&a="]
texts = st.lists(st.sampled_from(PIECES), max_size=5).map("".join)
LAYOUTS = [
    "{user}:{password}@db/shop",
    "{user}:{password}@a:1,b:2/shop?application_name={user}",
    "{user}:{password}@[::1]:5432/shop?password={password}",
    "{user}@db/shop?password={password}&sslmode=require",
    "{user}@db:5432?password={password}",
    "/shop?user={user}&%70assword={password}",
]
layouts = st.sampled_from(LAYOUTS).map("postgresql://{}".format)


def passwords_of(url: URL) -> list[str]:
    return [url.password or "", *url.normalized_query.get("password", ())]


def outputs(text: str, url: URL) -> str:
    """Return each form in which Rowlock prints a URL."""
    forms = [
        masked_url(text),
        mask_urls(f"can't open {text!r}"),
        masked_url(str(url)),
        address_text(url, None),
        url.username,
    ]
    return " ".join(map(str, forms))


@settings(max_examples=300)
@given(layouts, texts, st.lists(texts, min_size=1, max_size=3))
@example("postgresql://{user}:{password}@db/shop", "ann@shop.example", [""])
@example("postgresql://{user}@db/shop?password={password}", "ann", ["a;"])
@example("postgresql://{user}:a@db/shop?password={password}", "ann", ["a@"])
@example("postgresql://{user}@db/shop?%70assword={password}", "ann", [""])
@example("postgresql:///shop?password={password}", "", ["@", ",", "/"])
def test_no_piece_of_the_password_that_connects_is_shown(layout: str, user: str, pieces: list[str]) -> None:
    # contract: S6
    # Each marker is a letter that occurs once, so the parser's result says which ones belong to the password.
    markers = "GHKQXZ"
    unused = iter(markers)
    text = layout.format(user=user, password="".join(f"{piece}*" for piece in pieces))
    text = "".join(next(unused) if each == "*" else each for each in text)
    try:
        url = url_of(text, "default")
    except UnsupportedDatabase as error:
        assert not set(markers) & set(str(error))  # noqa: PT017 - only some URLs are refused
        return
    secret = set(markers) & set("".join(passwords_of(url)))
    assert not secret & set(outputs(text, url))


@given(layouts, texts)
def test_every_password_works_if_it_is_percent_encoded(layout: str, middle: str) -> None:
    # contract: S6
    password = f"S3CR3T{middle}S3CR3T"
    text = layout.format(user="ann%40shop.example", password=quote(password, safe=""))
    url = url_of(text, "default")
    assert password in passwords_of(url)
    assert "S3CR3T" not in outputs(text, url)


@given(texts, texts)
def test_a_url_that_cant_be_read_is_masked_too(user: str, middle: str) -> None:
    # contract: S6
    assert "S3CR3T" not in masked_url(f"postgresql://{user}:S3CR3T{middle}S3CR3T@db:5432/shop?a=b")


@pytest.mark.parametrize(
    "rest",
    [
        "ann@db/shop&password=S3CR3T",
        "ann@db/shop;password=S3CR3T",
        "ann@db/shop?sslmode=require?password=S3CR3T",
        "db?password=S3CR3T@S3CR3T",
        "ann@db:5432?password=a@S3CR3T",
        "team/ann:S3CR3T@db/shop",
        "ann:a@S3CR3T\n@db/shop",
    ],
)
def test_a_password_that_would_be_read_as_another_part_is_refused(rest: str) -> None:
    # contract: S6
    text = f"postgresql://{rest}"
    with pytest.raises(UnsupportedDatabase) as refused:
        url_of(text, "default")
    assert "S3CR3T" not in f"{refused.value} {masked_url(text)}"


@pytest.mark.parametrize("rest", ["ann:a@S3CR3T@db/shop", "ann:a@S3CR3T/b@db/shop", "ann@db/shop&password=S3CR3T"])
def test_an_engine_that_has_misread_its_password_is_refused(rest: str) -> None:
    # contract: S6
    engine = create_engine(f"postgresql+psycopg://{rest}")
    for target in (engine, engine.url):
        with pytest.raises(UnsupportedDatabase) as refused:
            url_of(target, "default")
        assert "S3CR3T" not in str(refused.value)


@pytest.mark.parametrize(
    "url",
    [
        URL.create("postgresql", "ann@shop.example", "a@b/c", "/opt/postgresql@17/run"),
        URL.create("postgresql", "ann", "a", "@abstract-socket"),
        URL.create("postgresql", host="db", query={"options": "-c ssl_renegotiation_limit=0"}),
        URL.create("mysql", "ann", "a", "db", database="shop@primary"),
        URL.create("mysql", "ann", "a", "db", database="shop:-80@primary"),
        URL.create("sqlite", database="C:/ann@shop/jobs.db"),
    ],
)
def test_a_correct_url_that_resembles_a_misread_one_is_accepted(url: URL) -> None:
    # contract: C8
    assert url_of(url, "default") == url


def test_the_warning_about_celerys_events_has_no_password(caplog: pytest.LogCaptureFixture) -> None:
    # contract: S6
    from celery import Celery

    from rowlock.celery.events import EventBroker

    EventBroker(Celery(set_as_current=False), "redis://:S3CR3T/a@127.0.0.1:1/0").publish({}, "task.sent")
    assert "ValueError" in caplog.text
    assert "S3CR3T" not in caplog.text


def test_no_command_prints_the_password(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    # contract: S6
    url = "postgresql://ann@shop.example:S3CR3T@127.0.0.1:1/shop?password=a;S3CR3T"
    given = {"database": {"default": {"url": url}}}
    (tmp_path / "shop.py").write_text(f"import rowlock\napp = rowlock.App(settings={given})")
    (tmp_path / "fails.py").write_text(f"raise ValueError({url!r})")
    monkeypatch.chdir(tmp_path)
    with commands(capsys, tmp_path) as cli:
        for result in (
            cli("settings", "shop"),
            cli("settings", "shop", "--json"),
            cli("jobs", "list", "shop", "--database", url),
            cli("status", url),
            cli("status", "fails"),
            cli("status", "fails", "--debug"),
            cli("jobs", "list", "shop", "--debug"),
        ):
            assert "127.0.0.1:1" in result.out + result.err
            assert "S3CR3T" not in result.out + result.err
