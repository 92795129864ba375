"""What Sentry's SDK would send of an error."""

from typing import Any

from sentry_sdk.serializer import serialize
from sentry_sdk.utils import event_from_exception


def places_of(text: str, error: BaseException) -> list[str]:
    """Return the messages and the variables that have this text, in the event of an error."""
    event: Any = serialize(event_from_exception(error)[0])
    places = []
    for each in event["exception"]["values"]:
        places += [each["type"]] * (text in each["value"])
        for frame in each.get("stacktrace", {}).get("frames", ()):
            places += [f"{frame['function']}: {name}" for name, value in frame["vars"].items() if text in str(value)]
    return places
