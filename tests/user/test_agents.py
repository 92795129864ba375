"""The agents of agents.md, and the replies of real SDKs as results of steps, against a local server.

The SDKs are imported inside the tests, because that takes seconds.
"""

import enum
import gc
import importlib
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pydantic
import pytest

from rowlock import App, Context, Published, Signal
from rowlock.errors import StepError
from rowlock.testing import TestApp
from support import pages
from support.llm import Llm, candidates, completion, message, response, serving
from support.zygote import run_python

# The SDKs leave the sockets of their clients to the garbage collector.
pytestmark = [pytest.mark.rest, pytest.mark.filterwarnings("ignore::ResourceWarning")]
ASK = {"model": "m", "messages": [{"role": "user", "content": "hello"}]}
VERDICT = '{"mood": "calm"}'
TOOL_USE = {"type": "tool_use", "id": "t", "name": "refund", "input": {"order": 7}}


class Mood(enum.StrEnum):
    CALM = "calm"


class Verdict(pydantic.BaseModel):
    mood: Mood


@pytest.fixture
def llm(monkeypatch: pytest.MonkeyPatch) -> Iterator[Llm]:
    with serving() as server:
        for sdk in ("OPENAI", "ANTHROPIC"):
            monkeypatch.setenv(f"{sdk}_BASE_URL", server.url)
            monkeypatch.setenv(f"{sdk}_API_KEY", "none")
        monkeypatch.setenv("OPENAI_MODEL", "m")
        yield server
    gc.collect()  # here, where the warnings about the SDKs' sockets are ignored


@pytest.fixture
def guide(llm: Llm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], Any]]:
    """Imports a file of the guide."""
    files = list(
        pages.blocks((Path(__file__).parents[2] / "docs/guides/write-jobs/agents.md").read_text(encoding="utf-8"))
    )
    for block in files:
        (tmp_path / block.rest).write_text(block.code, encoding="utf-8")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module
    for block in files:
        sys.modules.pop(block.rest.removesuffix(".py"), None)


def calls_of_sdks() -> dict[str, tuple[dict[str, Any], Any, dict[str, Any], Any]]:
    """Return the server's reply, the SDK's method, its arguments and its result's type, by name."""
    from anthropic import Anthropic
    from anthropic.types import Message, ParsedMessage
    from openai import OpenAI
    from openai.types import CreateEmbeddingResponse
    from openai.types.chat import ChatCompletion, ParsedChatCompletion
    from openai.types.responses import ParsedResponse, Response

    openai, anthropic = OpenAI(), Anthropic()
    chat, responses, messages = openai.chat.completions, openai.responses, anthropic.messages
    short, prompt = ASK | {"max_tokens": 9}, {"model": "m", "input": "hello"}
    odd = completion("hi", 7, finish_reason="eos") | {"id": None, "created": 1.5}
    vectors = {"object": "list", "model": "m", "data": [{"object": "embedding", "index": 0, "embedding": [0.5]}]}
    return {
        "chat": (completion(None, 7), chat.create, ASK, ChatCompletion),
        "another provider": (odd, chat.create, ASK, ChatCompletion),
        "chat.parse": (
            completion(VERDICT),
            chat.parse,
            ASK | {"response_format": Verdict},
            ParsedChatCompletion[Verdict],
        ),
        "responses": (response("hi"), responses.create, prompt, Response),
        "responses.parse": (
            response(VERDICT),
            responses.parse,
            prompt | {"text_format": Verdict},
            ParsedResponse[Verdict],
        ),
        "embeddings": (vectors, openai.embeddings.create, prompt, CreateEmbeddingResponse),
        "messages": (message("hi", TOOL_USE), messages.create, short, Message),
        "a new kind of block": (message("hi", {"type": "song", "key": "C"}), messages.create, short, Message),
        "beta": (message("hi", TOOL_USE), anthropic.beta.messages.create, short, Any),
        "messages.parse": (
            message(VERDICT),
            messages.parse,
            short | {"output_format": Verdict},
            ParsedMessage[Verdict],
        ),
        "a subclass": (message(VERDICT), messages.parse, short | {"output_format": Verdict}, Message),
    }


def calls_of_gemini(llm: Llm) -> dict[str, tuple[dict[str, Any], Any, dict[str, Any], Any]]:
    """Return the same for Google's SDK, whose `parsed` can hold any model, enum or JSON."""
    from google.genai import Client, types

    llm.client = Client(api_key="none", http_options={"base_url": llm.url})  # it closes when it is collected
    models, prompt = llm.client.models, {"model": "m", "contents": "hello"}
    batch = {"name": "batches/b", "metadata": {"state": "BATCH_STATE_PENDING", "createTime": "2030-01-01T00:00:00Z"}}

    def generate(reply: dict[str, Any], schema: Any = None) -> Any:
        config = schema and {"response_mime_type": "application/json", "response_schema": schema}
        return reply, models.generate_content, prompt | {"config": config}, types.GenerateContentResponse

    return {
        "gemini": generate(candidates("hi", {"functionCall": {"name": "refund", "args": {"order": 7}}})),
        "gemini, a new finish reason": generate(candidates("hi", finish_reason="BORED")),
        "gemini, a model": generate(candidates(VERDICT), Verdict),
        "gemini, a list": generate(candidates(f"[{VERDICT}]"), list[Verdict]),
        "gemini, an enum": generate(candidates('"calm"'), Mood),
        "gemini, JSON": generate(candidates(VERDICT), {"type": "OBJECT"}),
        "gemini, vectors": (
            {"embeddings": [{"values": [0.5]}]},
            models.embed_content,
            prompt,
            types.EmbedContentResponse,
        ),
        "gemini, a batch": (batch, llm.client.batches.create, {"model": "m", "src": "files/f"}, types.BatchJob),
        "gemini, tokens": ({"totalTokens": 1}, models.count_tokens, prompt, types.CountTokensResponse),
    }


def described(value: Any) -> Any:
    """Return the classes and values of a reply, all the way down."""
    if isinstance(value, pydantic.BaseModel):
        return type(value).__name__.partition("[")[0], {name: described(each) for name, each in value}
    return [described(each) for each in value] if isinstance(value, list) else (type(value), value)


@pytest.mark.filterwarnings("ignore:BORED is not a valid")
@pytest.mark.parametrize("form", ["method", "lambda", "annotated", "in a list"])
def test_a_step_returns_the_reply_of_an_sdk(llm: Llm, form: str) -> None:  # contract: U3
    app, calls, seen = App("sqlite://", max_attempts=1, timeout=300), calls_of_sdks() | calls_of_gemini(llm), []

    @app.job(name="ask")
    def ask(ctx: Context, name: str) -> None:
        _, method, arguments, returned = calls[name]

        def annotated() -> returned:
            return method(**arguments)

        forms = {
            "method": lambda: ctx.step("ask", method, **arguments),
            "lambda": lambda: ctx.step("ask", lambda: method(**arguments)),
            "annotated": lambda: ctx.step("ask", annotated),
            "in a list": lambda: ctx.step("ask", lambda: {"replies": [method(**arguments)]})["replies"][0],
        }
        seen.append(described(forms[form]()))
        ctx.sleep("pause", 1)

    with TestApp(app) as t:
        for name, (reply, method, arguments, _) in calls.items():
            llm.replies[:], seen[:] = [reply, reply], []
            ask.enqueue(name)
            t.drain()
            t.advance(2)
            t.drain()
            assert seen == 2 * [described(method(**arguments))], name


def test_a_reply_is_a_signal_a_published_value_and_a_result(llm: Llm) -> None:  # contract: U3
    from openai import OpenAI
    from openai.types.chat import ChatCompletion

    app = App("sqlite://", max_attempts=1, timeout=300)
    sent, shown = Signal[ChatCompletion]("sent"), Published[ChatCompletion]("shown")

    @app.job(name="relay", keep_result="1h")
    def relay(ctx: Context) -> ChatCompletion:
        reply = ctx.wait_signal("wait", sent, timeout="1h")
        ctx.publish("show", shown, reply)
        return reply

    llm.replies += [completion("hi"), completion("hi", finish_reason="eos")]
    with TestApp(app) as t:
        for _ in range(2):
            reply, id = OpenAI().chat.completions.create(**ASK), relay.enqueue().id
            relay.signal(sent, reply, id=id)
            t.drain()
            assert described(relay.result(id)) == described(relay.published(shown, id=id)) == described(reply)


LAZY_OPENAI = """
import sys
from openai import OpenAI

client = OpenAI()
ask = lambda: client.conversations.create()
assert "openai.types.conversations" not in sys.modules
"""
LAZY_GEMINI = """
import sys
from google.genai import Client

client = Client(api_key="none", http_options=dict(base_url="{url}"))
ask = lambda: client.interactions.create(model="m", input="hello")
assert "google.genai._gaos" not in sys.modules
"""
FRESH_WORKER = """
from rowlock import App, Context, Signal

app, go = App("sqlite:///jobs.db"), Signal[None]("go")

@app.job(name="agent", max_attempts=1, timeout=300)
def agent(ctx: Context) -> None:
    reply = ctx.step("ask", ask)
    ctx.wait_signal("approval", go, timeout="1h")
    print(type(reply).__name__, reply.id)

app.migrate()
if not agent.using(key="one").enqueue().created:
    agent.using(key="one").signal(go, None)
app.run_burst()
"""


@pytest.mark.parametrize(
    ("sdk", "reply", "class_name"),
    [
        (LAZY_OPENAI, {"object": "conversation", "created_at": 1, "metadata": {}}, "Conversation"),
        (LAZY_GEMINI, {"status": "completed", "steps": []}, "Interaction"),
    ],
    ids=["openai", "gemini"],
)
def test_a_fresh_worker_loads_a_reply_whose_module_the_sdk_imports_lazily(
    llm: Llm, tmp_path: Path, sdk: str, reply: dict[str, Any], class_name: str
) -> None:
    # contract: U3, Z4
    llm.replies.append({"id": "c", **reply})
    (tmp_path / "program.py").write_text(sdk.format(url=llm.url) + FRESH_WORKER)
    for printed in ("", f"{class_name} c\n"):
        done = run_python("program.py", folder=tmp_path)
        assert (done.returncode, done.stdout) == (0, printed), done.stderr


def test_a_stream_is_refused(llm: Llm) -> None:  # contract: U3
    from openai import OpenAI

    app = App("sqlite://", max_attempts=3, timeout=300)

    @app.job(name="stream")
    def stream(ctx: Context) -> None:
        ctx.step("ask", partial(OpenAI().chat.completions.create, **ASK, stream=True))

    llm.replies += [completion("hi")]
    with TestApp(app) as t:
        stream.enqueue()
        t.drain()
        assert [type(each.exception) for each in t.failures] == [StepError]


def test_the_agent_pays_for_each_reply_once(llm: Llm, guide: Callable[[str], Any]) -> None:
    helpdesk = guide("helpdesk")
    llm.replies += [completion(None, 7, 8), 500, completion("Refunded one."), completion("Bye.")]
    with TestApp(helpdesk.app) as t:
        chat = helpdesk.chat.using(key="chat:7")
        chat.enqueue([])
        chat.signal(helpdesk.question, "Refund my orders.")
        t.drain()
        assert (chat.published(helpdesk.answer), len(llm.requests)) == (None, 1)

        chat.signal(Signal[bool]("approval:1.0.0"), True)
        chat.signal(Signal[bool]("approval:1.0.1"), False)
        t.drain()
        assert [type(each.exception).__name__ for each in t.failures] == ["InternalServerError"]
        t.advance(hours=1)
        t.drain()
        assert (chat.published(helpdesk.answer), len(llm.requests)) == ("Refunded one.", 3)
        _, asked, *results = llm.requests[2]["messages"]
        assert asked == completion(None, 7, 8)["choices"][0]["message"]  # without nulls, which some providers refuse
        assert [each["content"] for each in results] == ["Order 7 is refunded.", "A person has declined this."]

        chat.signal(helpdesk.question, "Thanks.")
        t.drain()
        assert [each["content"] for each in llm.requests[3]["messages"]][1:] == ["Refunded one.", "Thanks."]


def test_pydantic_ai_repeats_no_saved_call(llm: Llm, guide: Callable[[str], Any]) -> None:
    from pydantic_ai import ModelRetry

    assistant, refunded = guide("assistant"), []
    errors = {8: ConnectionError(), 9: ModelRetry("There is no such order.")}

    async def refund(order: int) -> str:
        if order in errors:
            raise errors.pop(order)
        refunded.append(order)
        return f"refunded {order}"

    assistant.refund = refund
    llm.replies += [completion(None, 7, 8, 9, 10), 400, completion("Refunded two.")]
    with TestApp(assistant.app) as t:
        id = assistant.assist.enqueue("Refund my orders.").id
        t.drain()
        assert (refunded, len(llm.requests)) == ([], 1)

        for number, is_allowed in enumerate((True, True, True, False), 1):
            assistant.assist.signal(Signal[bool](f"approval:1.{number}"), is_allowed, id=id)
        for _ in range(3):
            t.drain()
            t.advance(hours=1)
        assert [type(each.exception).__name__ for each in t.failures] == [
            "ConnectionError",
            "ModelRequestRejectedError",
        ]
        assert (assistant.assist.result(id), refunded, len(llm.requests)) == ("Refunded two.", [7, 8], 3)
        results = {each["tool_call_id"]: each["content"] for each in llm.requests[2]["messages"][2:]}
        assert (results["call 7"], results["call 8"]) == ("refunded 7", "refunded 8")
        assert "no such order" in results["call 9"]
