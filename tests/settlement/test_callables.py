"""The check of a user's function agrees with Python about how that function can be called."""

from functools import partial

import pytest

from settlement.callables import argument_problem

FUNCTIONS = [
    lambda: None,
    lambda _a: None,
    lambda _a, _b: None,
    lambda _a, _b, _c: None,
    lambda _a, /, _b: None,
    lambda _a, _b=1: None,
    lambda _a, *_rest: None,
    lambda _a, *, _b: None,
    lambda _a, _b, *, _c: None,
    lambda _a, *, _b=1: None,
    lambda _a, **_rest: None,
]
FORMS = {
    "function": lambda function: function,
    "method": lambda function: type("Owner", (), {"method": function})().method,
    "callable object": lambda function: type("Callable", (), {"__call__": function})(),
    "partial": lambda function: partial(function, None),
}


def can_call(function, arguments):
    try:
        function(*arguments)
    except TypeError:
        return False
    return True


@pytest.mark.parametrize("form", FORMS)
def test_a_function_is_refused_exactly_if_its_call_would_fail(form):
    # Without a parameter for what is bound to it, a function has no signature, and is not judged.
    for function in map(FORMS[form], FUNCTIONS if form == "function" else FUNCTIONS[1:]):
        for arguments in ((), ("delivery",), ("delivery", "cause")):
            assert (argument_problem(function, *arguments) is None) == can_call(function, arguments)
