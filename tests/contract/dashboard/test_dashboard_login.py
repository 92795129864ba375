"""The dashboard's sessions, its limits for wrong passwords, and its error pages."""

import logging
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from time import monotonic
from typing import Any

import pytest
import sqlalchemy as sa

from rowlock import Access, App
from rowlock.errors import SettingsError
from rowlock.store import schema
from rowlock.web import throttle
from support.proxy import Proxy
from support.visitor import Visitor, by_name
from support.waiting import in_threads

PASSWORD = "a long enough password"
http_only = pytest.mark.databases("sqlite", reason="D3: about requests")


@pytest.fixture
def start(app_factory: Callable[..., App], database_url: str) -> Callable[..., App]:
    return lambda url=database_url, password=PASSWORD: app_factory(
        settings={"database": {"default": {"url": url}}, "web": {"password": password}}
    )


def log_in(visitor: Visitor, password: str = PASSWORD, address: str = "") -> int:
    return visitor.post("/login", {"x-forwarded-for": address}, name="Zoë 🦊", password=password).status_code


def accepts(dashboard: Any, cookie: str) -> bool:
    return Visitor(dashboard).get("/audit", cookie=f"rowlock_login={cookie}").status_code == 200


@pytest.mark.sql
def test_logout_ends_one_session_in_every_instance(start: Callable[..., App]) -> None:  # contract: D3
    first, second = start().dashboard(), start().dashboard()
    leaving, staying = Visitor(first), Visitor(first)
    assert log_in(leaving) == log_in(staying) == 303
    copy = leaving.client.cookies["rowlock_login"]
    assert accepts(second, copy)
    leaving.post("/logout")
    assert not any(accepts(each, copy) for each in (first, second, start().dashboard()))
    assert not accepts(first, leaving.client.cookies["rowlock_device"])
    assert "Zoë 🦊" in staying.text("/audit")


@pytest.mark.rest
@pytest.mark.databases("postgresql", "mysql", "mariadb", reason="D3: needs a server that can be down")
def test_logout_works_during_an_outage(
    start: Callable[..., App], proxy: Proxy, caplog: pytest.LogCaptureFixture
) -> None:  # contract: D3
    dashboard = start(proxy.url).dashboard()
    visitor = Visitor(dashboard)
    log_in(visitor)
    proxy.mode("reset")
    proxy.mode("refuse")
    response = visitor.get("/audit")
    assert (response.status_code, "Log out" in response.text) == (503, True)
    assert "Log out" not in Visitor(dashboard).get("/missing").text
    assert "Your name" in visitor.text_after(visitor.post("/logout"))
    assert "rowlock_login" not in visitor.client.cookies
    assert "until it expires" in caplog.text


@pytest.mark.rest
def test_a_session_expires_and_belongs_to_one_installation(start: Callable[..., App], tmp_path: Any) -> None:
    # contract: D3
    app = start()
    visitor = Visitor(dashboard := app.dashboard())
    log_in(visitor)
    cookie = visitor.client.cookies["rowlock_login"]
    assert accepts(dashboard, cookie)
    assert not accepts(start(f"sqlite:///{tmp_path}/other.db").dashboard(), cookie)
    expire = schema.login.update().values(expires_at=datetime(2020, 1, 1, tzinfo=UTC))
    app.databases["default"].run(lambda conn, _db: conn.execute(expire))
    assert not accepts(dashboard, cookie)


@http_only
@pytest.mark.rest
@pytest.mark.parametrize("address", ["10.0.0.{}, 192.0.2.1", "192.0.2.1:50{}", "2001:db8:0:{}::1", ""])
def test_an_attacker_locks_out_nobody_else(
    start: Callable[..., App], address: str, monkeypatch: pytest.MonkeyPatch
) -> None:  # contract: D3
    dashboard = start().dashboard()
    regular, attacker = Visitor(dashboard), Visitor(dashboard)
    log_in(regular)
    regular.post("/logout")
    codes = in_threads(*(partial(log_in, Visitor(dashboard), "guess", address.format(n)) for n in range(14)))
    assert sorted(codes) == [403] * 10 + [429] * 4
    assert log_in(attacker, address=address.format(1)) == 429
    assert log_in(regular, address=address.format(1)) == 303
    assert log_in(Visitor(dashboard), address="192.0.2.2") == 303
    monkeypatch.setattr(throttle, "monotonic", lambda: monotonic() + 60)
    assert log_in(attacker, address=address.format(1)) == 303


@http_only
def test_guesses_with_forged_addresses_are_limited_and_logged(
    start: Callable[..., App], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:  # contract: D3
    monkeypatch.setattr(throttle, "MAX_PER_PEER", 2)
    caplog.set_level(logging.INFO, "rowlock")
    dashboard = start().dashboard()
    log_in(Visitor(dashboard))
    assert [log_in(Visitor(dashboard), "hunter2", f"10.0.0.{n}") for n in range(3)] == [403, 403, 429]
    assert "login of 'Zoë 🦊'" in caplog.text
    assert "wrong password from '10.0.0.1'" in caplog.text
    assert "hunter2" not in caplog.text


@http_only
def test_strangers_learn_nothing_about_the_configuration(start: Callable[..., App], tmp_path: Any) -> None:
    # contract: D3
    assert "payroll" not in Visitor(start(f"sqlite:///{tmp_path}/payroll.db").dashboard()).text("/login")
    response = Visitor(start(password={"file": "/missing/payroll"}).dashboard()).get("/")
    assert (response.status_code, "payroll" in response.text) == (503, False)
    with pytest.raises(SettingsError, match="has 5 characters"):
        start(password="short").dashboard()


@http_only
def test_a_faulty_authorize_refuses_with_a_page(start: Callable[..., App], caplog: pytest.LogCaptureFixture) -> None:
    # contract: D3
    async def truthy(_request: Any) -> Any:
        return True

    app = start()
    for authorize in (truthy, lambda _: Access(""), lambda _: Access):
        assert Visitor(app.dashboard(authorize=authorize)).get("/").status_code == 403
    response = Visitor(app.dashboard(authorize=lambda request: request.cookies["private"])).get("/")
    assert "Its log has the traceback" in response.text
    assert "content-security-policy" in response.headers
    assert ("private" in response.text, "private" in caplog.text) == (False, True)


@pytest.mark.databases("postgresql", reason="D3: needs a table lock that blocks readers")
def test_a_locked_table_is_explained(start: Callable[..., App], engine: sa.Engine) -> None:  # contract: D3
    visitor = Visitor(start().dashboard(authorize=by_name))
    with engine.begin() as conn:
        conn.exec_driver_sql("LOCK TABLE rowlock_job")
        response = visitor.get("/jobs")
    assert (response.status_code, "may hold a lock" in response.text) == (503, True)
