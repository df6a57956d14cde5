"""A client's conversation reaches the chat template in a form that keeps its meaning."""

import pytest

from coterie.llm.chat.chat_template import check_messages
from coterie.llm.chat.history import checked_history
from coterie.llm.chat.image_parts import with_urls
from coterie.llm.chat.repairs import History, join_repeated_roles
from coterie.serving.http.generation.chat import tool_call

ASK = {"role": "user", "content": "How warm is it?"}


def turn(call_ids, result_ids):
    calls = [tool_call(each, "temperature", "{}") for each in call_ids]
    results = [{"role": "tool", "tool_call_id": each, "content": "5"} for each in result_ids]
    return [{"role": "assistant", "tool_calls": calls}, *results]


def test_results_are_rendered_in_the_order_of_their_calls():
    given = [ASK, *turn("cab", "abc"), *turn("ab", "ba"), ASK]
    assert checked_history(given) == check_messages(
        [ASK, *turn("cab", "cab"), *turn("ab", "ab"), ASK]
    )


@pytest.mark.parametrize(
    ("call_ids", "result_ids"),
    [("ab", "bx"), ("aba", "aba"), ([None, None], [[], None]), ("", "ba")],
)
def test_results_keep_their_order_if_the_ids_do_not_tell(call_ids, result_ids):
    response, *results = turn(call_ids, result_ids)
    given = [ASK, {**response, "content": ""}, *results]
    assert checked_history(given) == check_messages(given)


def test_joined_messages_keep_their_images_in_place():
    text = {"type": "text", "text": "Or?"}
    first, second = ({"type": "image", "url": name} for name in ("a.png", "b.png"))
    given = [{"role": "user", "content": parts} for parts in ([text, first], [text, second])]
    (joined,) = join_repeated_roles(History(checked_history(given))).messages
    assert with_urls(joined)["content"] == [text, first, {**text, "text": "\nOr?"}, second]
