"""The most used calls have an example in their docstring, and each example runs."""

from pathlib import Path

import pytest

from support import examples
from support.examples import Example
from support.pages import BadPage
from support.zygote import run_python

EXAMPLES = examples.in_source()


@pytest.fixture(autouse=True)
def in_a_new_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_thirty_calls_have_an_example() -> None:
    owners = {each.owner for each in EXAMPLES}
    assert len(owners) >= 30
    assert {"JobDecorators.job", "ConfiguredJob.enqueue", "ConfiguredJob.using", "Context.step"} <= owners
    assert {"QueueTable", "RowLock", "Lease", "AdvisoryLock", "Ttl", "Archive"} <= owners


def test_an_example_is_short() -> None:
    lengths = {each.owner: len([line for line in each.code.splitlines() if line]) for each in EXAMPLES}
    assert {owner: length for owner, length in lengths.items() if not 2 <= length <= 6} == {}


@pytest.mark.parametrize("example", [each for each in EXAMPLES if not each.needs_django], ids=lambda each: each.owner)
def test_an_example_runs(example: Example) -> None:
    examples.run_in_shop(example)


@pytest.mark.rest
def test_djangos_examples_run(tmp_path: Path) -> None:
    done = run_python("-m", "support.examples", folder=tmp_path, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    assert {each.owner for each in EXAMPLES if each.needs_django} <= set(done.stdout.splitlines())


@pytest.mark.parametrize(
    ("code", "error", "says"),
    [
        ("send_invoice.enqueue(7).created  # => False", BadPage, "the result is True, not False"),
        ("job = send_invoice.enqueue(7)  # => 1", BadPage, "no expression gave this result"),
        ("await send_invoice.aenqueue(customer=7)", TypeError, "customer"),
        ("def unused():\n    ship()", BadPage, "wrong.py:2: this line never ran"),
        ("@app.job\ndef buy(ctx: Context, order: int) -> None:\n    ctx.sleep('14d')", BadPage, "buy is pending"),
    ],
    ids=["result", "no expression", "call", "unreached", "handler"],
)
def test_a_wrong_example_fails(code: str, error: type[Exception], says: str) -> None:
    with pytest.raises(error, match=says):
        examples.run_in_shop(Example("wrong", Path("wrong.py"), 1, code))


@pytest.mark.parametrize("text", ["Examples:\n    1 + 1", "Example:\n    ```python\n    1\n    ```", ">>> 1 + 1"])
def test_an_example_in_another_form_is_refused(text: str, tmp_path: Path) -> None:
    path = tmp_path / "wrong.py"
    path.write_text(f'"""\n{text}\n"""\n', encoding="utf-8")
    with pytest.raises(BadPage, match="directly under `Examples:`"):
        list(examples.in_file(path))
