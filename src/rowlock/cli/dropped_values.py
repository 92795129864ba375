"""Refuse a command line of which the parser would silently drop a part. Every command is checked.

The parser keeps only the last value of a repeated option. And a shell's unset variable leaves either an empty value,
or none, so that its option takes the next one as its value: `--by $NAME --dry-run` wouldn't be a dry run.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Any


def refuse_dropped_values(ctx: Any, args: Sequence[str]) -> None:
    """Exit with a usage error if an option that takes one value is repeated, or if a value is missing or empty."""
    if ctx.resilient_parsing:  # the shell completes an unfinished line
        return
    params = ctx.command.get_params(ctx)
    _refuse_missing(ctx, params, args)
    values, _, given = ctx.command.make_parser(ctx).parse_args(list(args))
    counts = Counter(param.name for param in given)
    for param in params:
        value = values.get(param.name)
        if "" in (value if (param.multiple or param.nargs == -1) and value else [value]):
            ctx.fail(f"{_label(param)} is empty. Pass a value. If it comes from a shell variable, set that.")
        is_single = _takes_value(param) and not param.multiple
        is_on_and_off = {*param.opts} & {*args} and {*param.secondary_opts} & {*args}
        if (is_single or is_on_and_off) and counts[param.name] > 1:
            ctx.fail(f"{_label(param)} was given {counts[param.name]} times, but takes one value. Pass it once.")


def _refuse_missing(ctx: Any, params: Sequence[Any], args: Sequence[str]) -> None:
    options = {name: each for each in params if _is_option(each) for name in (*each.opts, *each.secondary_opts)}
    for word, following in pairwise(args):
        if word in options and _takes_value(options[word]) and following.partition("=")[0] in options:
            ctx.fail(
                f"{word} has no value, because an option follows it. Pass a value. To pass one that looks like an "
                f"option, write {options[word].opts[0]}=VALUE."
            )


def _is_option(param: Any) -> bool:
    return param.param_type_name == "option"


def _takes_value(param: Any) -> bool:
    return _is_option(param) and not param.is_flag


def _label(param: Any) -> str:
    return (
        " / ".join([*param.opts, *param.secondary_opts]) if _is_option(param) else param.metavar or param.name.upper()
    )
