"""The lifespan of `http.app`, for applications that don't come from a framework (K6)."""

import asyncio
from typing import Any

import pytest

from rowlock.model.settings.settings import HttpSettings
from rowlock.worker.process import http
from support.waiting import BOUND


def server_of(app: Any) -> http.Http:
    return http.Http(app, HttpSettings(app="shop:api", host="127.0.0.1", port=0), on_end=pytest.fail)


async def test_the_application_gets_its_shutdown_after_the_jobs() -> None:  # contract: K6
    received: list[str] = []

    async def app(_scope: Any, receive: Any, send: Any) -> None:
        for _ in range(2):
            received.append((await receive())["type"])
            await send({"type": f"{received[-1]}.complete"})

    server = server_of(app)
    await server.listen()
    assert await server.stop(BOUND)
    assert received == ["lifespan.startup"]
    assert await server.end()
    assert received == ["lifespan.startup", "lifespan.shutdown"]


async def test_a_busy_lifespan_does_not_count_as_a_request(monkeypatch: pytest.MonkeyPatch) -> None:  # contract: K6
    async def app(_scope: Any, receive: Any, send: Any) -> None:
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await asyncio.Event().wait()

    monkeypatch.setattr(http, "LIFESPAN_S", 0.01)
    server = server_of(app)
    await server.listen()
    assert await server.stop(BOUND)
    assert not await server.end()


async def test_requests_are_parsed_by_httptools() -> None:
    async def app(scope: Any, receive: Any, send: Any) -> None: ...

    config = server_of(app)._server.config
    config.load()
    assert config.http_protocol_class.__name__ == "HttpToolsProtocol"
