"""A client's conversation reaches the chat template in a form that keeps its meaning."""

import pytest

from coterie.serving.http.generation.chat import tool_call
from coterie.serving.http.generation.history import render_history

ASK = {"role": "user", "content": "How warm is it?"}


def turn(call_ids, result_ids):
    calls = [tool_call(each, "temperature", "{}") for each in call_ids]
    results = [{"role": "tool", "tool_call_id": each, "content": "5"} for each in result_ids]
    return [{"role": "assistant", "tool_calls": calls}, *results]


def test_results_are_rendered_in_the_order_of_their_calls():
    given = [ASK, *turn("cab", "abc"), *turn("ab", "ba"), ASK]
    assert render_history(given, list) == [ASK, *turn("cab", "cab"), *turn("ab", "ab"), ASK]


@pytest.mark.parametrize(
    ("call_ids", "result_ids"),
    [("ab", "bx"), ("aba", "aba"), ([None, None], [[], None]), ("", "ba")],
)
def test_results_keep_their_order_if_the_ids_do_not_tell(call_ids, result_ids):
    response, *results = turn(call_ids, result_ids)
    given = [ASK, {**response, "content": ""}, *results]
    assert render_history(given, list) == given
