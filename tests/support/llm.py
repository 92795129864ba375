"""A local server that answers like the APIs of OpenAI, Anthropic and Gemini."""

import json
import threading
from collections.abc import Generator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any


class Llm(HTTPServer):
    """Answers each request with the next of `replies`. An int is the status of an error."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.replies: list[dict[str, Any] | int] = []
        self.requests: list[dict[str, Any]] = []


class _Handler(BaseHTTPRequestHandler):
    server: Llm

    def do_POST(self) -> None:
        self.server.requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        reply = self.server.replies.pop(0) if self.server.replies else 400
        self.send_response_only(reply if isinstance(reply, int) else 200)  # no date, because a reply can keep headers
        self.send_header("Content-Type", "application/json")
        self.send_header("X-Request-Id", "request 1")
        self.end_headers()
        self.wfile.write(json.dumps(reply).encode())

    def log_message(self, *_: Any) -> None: ...


@contextmanager
def serving() -> Generator[Llm]:
    with Llm() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def completion(content: str | None = None, *refunds: int, finish_reason: str = "stop") -> dict[str, Any]:
    """Return a chat completion, which calls the tool `refund` for these orders."""
    message: dict[str, Any] = {"role": "assistant", "content": content}
    for order in refunds:
        function = {"name": "refund", "arguments": json.dumps({"order": order})}
        message.setdefault("tool_calls", []).append({"id": f"call {order}", "type": "function", "function": function})
    choices = [{"index": 0, "finish_reason": finish_reason, "message": message}]
    return {"id": "c", "object": "chat.completion", "created": 1, "model": "m", "choices": choices, "region": "eu"}


def response(text: str) -> dict[str, Any]:
    """Return a reply of OpenAI's Responses API."""
    content = [{"type": "output_text", "text": text, "annotations": []}]
    output = [{"type": "message", "id": "m", "role": "assistant", "status": "completed", "content": content}]
    tools = {"parallel_tool_calls": True, "tool_choice": "auto", "tools": []}
    return {"id": "r", "object": "response", "created_at": 1, "model": "m", "output": output, **tools}


def message(text: str, *blocks: dict[str, Any]) -> dict[str, Any]:
    """Return a message of Anthropic's API."""
    content, usage = [{"type": "text", "text": text}, *blocks], {"input_tokens": 1, "output_tokens": 2}
    return {"id": "m", "type": "message", "role": "assistant", "model": "m", "content": content, "usage": usage}


def candidates(text: str, *parts: dict[str, Any], finish_reason: str = "STOP") -> dict[str, Any]:
    """Return a reply of Gemini's API."""
    content = {"role": "model", "parts": [{"text": text, "thoughtSignature": "/+8A"}, *parts]}
    usage = {"totalTokenCount": 3, "promptTokensDetails": [{"modality": "TEXT", "tokenCount": 1}]}
    return {"candidates": [{"content": content, "finishReason": finish_reason}], "usageMetadata": usage}
