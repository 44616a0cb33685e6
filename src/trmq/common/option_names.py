"""Errors for unknown keyword arguments. Python's own message may name an inner function, and suggests nothing before 3.13."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection
from functools import wraps
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")


def unknown_option(owner: str, name: str, known: Collection[str]) -> TypeError:
    """Make the error for the unknown keyword `name` of the function `owner`. It suggests the most similar option, or else lists all of
    them."""
    from difflib import get_close_matches

    close = get_close_matches(name.lower(), known, 1)
    remedy = f"did you mean {close[0]!r}?" if close else f"the options are {', '.join(known)}"
    return TypeError(f"{owner} got an unexpected keyword argument {name!r}; {remedy}")


def names_checked(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a plain function without `**options`, so that an unknown keyword argument raises the error of `unknown_option`."""
    known = [name for name in inspect.signature(function).parameters if name != "self"]

    @wraps(function)
    def checked(*args: P.args, **options: P.kwargs) -> R:
        for name in options:
            if name not in known:
                raise unknown_option(f"{function.__name__}()", name, known)
        return function(*args, **options)

    return checked
