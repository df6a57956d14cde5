import pytest

from tests.clients.errands import MODEL, QUESTION, WEATHER, Place, user, weather_tool

anthropic = pytest.importorskip("anthropic", reason="nox -s clients installs it")

REQUEST = {"model": MODEL, "max_tokens": 1024, "messages": user(QUESTION)}


@pytest.fixture
def client():
    return anthropic.Anthropic()


def test_text(client):
    message = client.messages.create(**REQUEST)
    assert "Paris" in message.content[0].text
    type(message).model_validate(message.to_dict())
    counted = client.messages.count_tokens(model=MODEL, messages=user(QUESTION))
    assert counted.input_tokens == message.usage.input_tokens


def test_streaming(client):
    with client.messages.stream(**REQUEST, thinking={"type": "adaptive"}) as stream:
        text = "".join(stream.text_stream)
        assert stream.get_final_message().content[-1].text == text
    assert "Paris" in text


@pytest.mark.smoke
@pytest.mark.parametrize("is_streamed", [False, True], ids=["whole", "streamed"])
def test_tools(client, is_streamed):
    tool, cities = weather_tool()
    request = {**REQUEST, "messages": user(WEATHER), "tools": [anthropic.beta_tool(tool)]}
    message = client.beta.messages.tool_runner(**request, stream=is_streamed).until_done()
    assert (cities, "sunny" in message.content[0].text) == (["Paris"], True)


def test_typed_output(client):
    message = client.messages.parse(**REQUEST, output_format=Place)
    assert message.parsed_output == Place(city="Paris")


def test_errors(client):
    with pytest.raises(anthropic.NotFoundError, match="serves 'support'") as caught:
        client.messages.create(**REQUEST | {"model": "claude"})
    assert caught.value.body["error"]["type"] == "not_found_error"
