"""Errors cross process boundaries."""

import pickle

import pytest

from rowlock import errors
from rowlock.worker.runtime.liveness import describe_exit

CLASSES = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, Exception)]
SAMPLES: dict[type[Exception], Exception] = {
    errors.KeyTaken: errors.KeyTaken(1, 2),
    errors.JobFailed: errors.JobFailed(1, "dead", "text", category="failed", error_class="OSError"),
    errors.CorruptPayload: errors.CorruptPayload("subject", "problem", "advice"),
}


@pytest.mark.parametrize("cls", CLASSES)
def test_every_error_survives_pickling(cls: type[Exception]) -> None:
    error = SAMPLES.get(cls) or cls("text")
    error.add_note("note")
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), vars(copy)) == (cls, str(error), vars(error))


@pytest.mark.parametrize(("code", "words"), [(3, "exit code 3"), (-15, "by SIGTERM"), (-40, "by signal 40")])
def test_every_exit_of_a_process_is_described(code: int, words: str) -> None:
    assert describe_exit(code).endswith(words)
