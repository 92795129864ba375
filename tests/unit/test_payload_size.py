"""A value whose JSON would be huge is refused before it is expanded, and one that fits is never refused (W3)."""

import itertools
import tracemalloc
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import date, timedelta
from typing import Any, TypedDict

import pydantic
import pytest

from rowlock import App, Signal
from rowlock.errors import EncodeError
from rowlock.features.steps.codecs import encode_signal, result_codec
from rowlock.model.payload import size_budget
from rowlock.model.payload.codec import wire_type

TEXT = "x" * 100_000


@dataclass
class Tree:
    left: Tree | None
    right: Tree | None


class Reply(pydantic.BaseModel, extra="allow"):
    body: Any = None


def doubled(pair: Any, leaf: object = None) -> Any:
    """Return a value of 40 objects, whose JSON has 2**40 leaves."""
    for _ in range(40):
        leaf = pair(leaf)
    return leaf


def job_taking(annotation: object) -> Any:
    def handler(other: int, value: Any) -> None: ...

    handler.__annotations__["value"] = annotation
    return App("sqlite:///unused.db", max_attempts=1, timeout=1, settings={}).job(name="sized")(handler)


@pytest.fixture
def small_budget(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Remove the slack, and fail the test if it needs much memory."""
    monkeypatch.setattr(size_budget, "SLACK_BYTES", 0)
    tracemalloc.start()
    yield
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 20_000_000


# These are functions, because a failure's report would print the values.
HUGE: dict[str, Any] = {
    "endless": lambda: (Iterable[int], itertools.count()),
    "endless chunks": lambda: (Iterable[bytes], (bytes(100_000) for _ in itertools.count())),
    "endless in a union": lambda: (Iterable[str] | Iterable[int], itertools.count()),
    "range": lambda: (Sequence[int], range(10**30)),
    "lists": lambda: (Any, doubled(lambda each: [each, each])),
    "tuples": lambda: (list, doubled(lambda each: (each, each))),
    "dicts": lambda: (dict, doubled(lambda each: {"a": each, "b": each})),
    "classes": lambda: (Tree, doubled(lambda each: Tree(each, each))),
    "typed lists": lambda: (list[list[list[list[int]]]], [[[[0] * 999] * 999] * 999] * 999),
    "texts": lambda: (list[str], [TEXT] * 1_000),
    "keys": lambda: (Any, [{TEXT: 1}] * 1_000),
    "bytes": lambda: (list[bytes], [TEXT.encode()] * 1_000),
}


@pytest.mark.parametrize("name", HUGE)
@pytest.mark.usefixtures("small_budget")
def test_a_huge_value_is_refused_before_it_is_expanded(name: str) -> None:
    # contract: W3
    annotation, value = HUGE[name]()
    with pytest.raises(EncodeError, match=r"more than job\.payload_max of 20,000 bytes\. Store the data elsewhere"):
        wire_type(annotation, where="test").encode(value, 20_000)


@pytest.mark.parametrize("name", ["lists", "tuples", "dicts", "texts", "bytes"])
@pytest.mark.usefixtures("small_budget")
def test_so_is_a_huge_result_of_a_step_or_value_of_a_signal(name: str) -> None:
    # contract: W3
    _, value = HUGE[name]()
    model = Reply.model_construct(body=value)
    for each in (value, model, [model]):
        with pytest.raises(EncodeError, match="payload_max"):
            result_codec(lambda: None).encode(each, 20_000)
    with pytest.raises(EncodeError, match=r"signal 'reply'.*payload_max"):
        encode_signal(Signal[Reply]("reply"), model, 20_000)


def test_an_enqueue_names_the_parameter_and_reads_only_a_part_of_an_iterator() -> None:
    # contract: W3
    numbers = itertools.count()
    job = job_taking(Iterable[int])
    with pytest.raises(EncodeError, match=r"parameter value: .*payload_max of 1,048,576"):
        job.prepare(1, numbers)
    assert next(numbers) < 2**21
    assert job.prepare(1, iter([1, 2]))._request.payload == '{"other":1,"value":[1,2]}'


FITTING: dict[str, Any] = {
    "digits": lambda: (list[int], [0] * 500),
    "empty collections": lambda: (Any, [[[], {}, [0], {"": 0}]] * 100),
    "dict": lambda: (dict[str, int], {"": 0}),
    "text": lambda: (list[str], [TEXT]),
    "second member": lambda: (list[int] | list[str | int], [*[0] * 500, "a"]),
    "second iterable": lambda: (Iterable[int] | Iterable[str | int], iter([*[0] * 500, "a"])),
    "classes": lambda: (list[Tree], [Tree(Tree(None, None), None)] * 100),
    "model": lambda: (Reply, Reply(body=[TEXT, (0,) * 500, Reply(body=TEXT)])),
    "models": lambda: (list[Reply], [Reply(body=TEXT)] * 3),
}


@pytest.mark.parametrize("name", FITTING)
@pytest.mark.usefixtures("small_budget")
def test_a_value_of_exactly_the_limit_fits(name: str) -> None:
    # contract: W3
    annotation, value = FITTING[name]()
    codec = wire_type(annotation, where="test", open_models=True)
    text = codec.encode(value)
    assert codec.encode(FITTING[name]()[1], len(text)) == text


@pytest.mark.usefixtures("small_budget")
def test_the_jobs_that_a_generator_enqueues_do_not_count() -> None:
    # contract: W3
    inner = job_taking(str)
    sizes = (len(inner.prepare(1, TEXT)._request.payload) for _ in range(30))
    job_taking(Iterable[int]).prepare(1, sizes)


# --- the advice for an untyped value that isn't JSON ---------------------------------------------------------

CONFIG = {"model": "linear", "train_period": timedelta(days=7)}


class Config(TypedDict):
    model: str
    train_period: timedelta


@pytest.mark.parametrize("annotation", [dict, dict[str, Any], dict | None, Any])
def test_the_error_for_a_mixed_dict_names_its_key_and_advises_a_typed_dict(annotation: object) -> None:
    # contract: W1
    with pytest.raises(EncodeError, match=r"value\['train_period'\]: .*timedelta isn't JSON.* as a TypedDict"):
        job_taking(annotation).prepare(1, CONFIG)
    with pytest.raises(EncodeError, match=r"value\['runs'\]\[0\]\['train_period'\]: .* as a TypedDict"):
        job_taking(annotation).prepare(1, {"n": 1, "runs": [CONFIG]})
    job_taking(Config).prepare(1, CONFIG)


def test_the_error_for_a_mixed_dict_also_advises_a_union_for_keys_that_vary() -> None:  # contract: W1
    parameters = {"start": date(2027, 3, 1), "count": 3}
    with pytest.raises(EncodeError, match=r"If its keys vary, use dict\[str, date \| int\]"):
        job_taking(Mapping[str, Any]).prepare(1, parameters)
    job_taking(dict[str, date | int]).prepare(1, parameters)


@pytest.mark.parametrize("key", ["DE89 3704 0044 0532 0130 00", "4111111111111111", "Smith", "a.smith", "sk_4eC39Hq"])
def test_the_error_for_a_mixed_dict_hides_a_key_that_can_be_data(key: str) -> None:  # contract: W1
    with pytest.raises(EncodeError, match="as a TypedDict") as raised:
        job_taking(dict).prepare(1, {key: timedelta(1), "other": 0})
    assert key not in str(raised.value)


@pytest.mark.parametrize(
    ("annotation", "value", "advised"),
    [
        (dict, {"S3CR3T": timedelta(1)}, dict[str, timedelta]),
        (list, [timedelta(1)], list[timedelta]),
        (list[dict], [{"S3CR3T": timedelta(1), "b": None}], list[dict[str, timedelta | None]]),
    ],
)
def test_the_advised_annotation_is_for_the_whole_parameter(annotation: object, value: object, advised: object) -> None:
    # contract: W1 S6
    with pytest.raises(EncodeError) as refused:
        job_taking(annotation).prepare(1, value)
    assert f"Annotate it as {str(advised).replace('datetime.', '')}, or" in str(refused.value)
    assert "S3CR3T" not in str(refused.value)
    job_taking(advised).prepare(1, value)


def test_a_key_that_is_no_name_stays_hidden_and_no_typed_dict_is_advised_in_vain() -> None:
    # contract: W1 S6
    with pytest.raises(EncodeError, match=r"value\{entry 1\}: .* Pass JSON or an id"):
        job_taking(dict).prepare(1, {"n": 1, "ann@example.org": object()})
