"""The forms on a job's page that send and discard signals."""

from typing import Any, NamedTuple, cast

from starlette.exceptions import HTTPException
from starlette.responses import Response

from rowlock.errors import ArgumentError, InvalidState, NotFound
from rowlock.features.steps.answers import Address, in_words, questions
from rowlock.features.steps.codecs import is_text, signal_type, typed_as_json
from rowlock.features.steps.operations import Steps
from rowlock.model.attempts.steps import declared_signals
from rowlock.model.helpers.validation import with_stop
from rowlock.web.page import PageContext
from rowlock.web.pages.parameters import parse_whole_number

_BUTTONS = {"null": {"null": ""}, "bool": {"true": ": yes", "false": ": no"}}
"""The types of signals that need no text field, with each value and the end of its button's label."""


class SignalForm(NamedTuple):
    """The form for one signal."""

    name: str
    type: str
    buttons: dict[str, str] | None
    """None if the value is typed."""
    step: str | None
    """The step that it answers. None if the signal would be sent in advance."""
    token: str
    is_text: bool


def signal_forms(page: PageContext, id: int) -> list[SignalForm]:
    """Return a form for each declared signal, unless the job has ended."""
    types = _signal_types()
    return [
        SignalForm(name, types[name], _BUTTONS.get(types[name]), question.step, question.token, is_text(types[name]))
        for name, question in (page.db.run(questions, id, types) if types else {}).items()
        if not question.has_ended
    ]


def _signal_types() -> dict[str, str]:
    """Return the type of each declared signal. A name with several types gets no buttons, as they could be wrong."""
    types: dict[str, set[str]] = {}
    for each in declared_signals:
        types.setdefault(each.name, set()).add(signal_type(each))
    return {name: " or ".join(sorted(types[name])) for name in sorted(types)}


def change_signals(page: PageContext) -> Response:
    """Send or discard a signal."""
    page.accept_only("signal", "value", "step", "wait", "discard")
    id = int(page.path["id"])
    name = page.raw_param("signal") or ""
    steps = Steps(cast("Any", page.views.app))
    if (signal_id := parse_whole_number(page.param("discard"))) is not None:
        steps.discard_signal(id, signal_id, by=page.by, detached=True, database=page.database)
        return page.redirect(f"/jobs/{id}", "The signal was discarded.")
    if page.param("value") is None:
        raise HTTPException(400, "Nothing was sent, because the value is empty. Enter one.")
    value = typed_as_json(name, page.raw_param("value") or "")
    # A form without a token matches no question.
    address = Address(id, name, dedupe=None, step=page.raw_param("step"), token=page.param("wait") or "")
    try:
        sent = steps._answer(address, value, by=page.by, database=page.database, detached=True)  # noqa: SLF001
    except ArgumentError as error:
        raise HTTPException(400, f"Nothing was sent, because {with_stop(error)}") from None
    except NotFound as error:
        raise HTTPException(409, f"Nothing was sent. {error}") from None
    except InvalidState as error:
        raise HTTPException(409, str(error)) from None
    return page.redirect(f"/jobs/{id}", in_words(name, sent))
