import pytest

from tests.clients.errands import MODEL, QUESTION, WEATHER, Place, user

openai = pytest.importorskip("openai", reason="nox -s clients installs it")

TOOLS = [openai.pydantic_function_tool(Place, name="get_weather", description="Get the weather.")]
RESULT = "It is sunny in Paris."


@pytest.fixture
def client():
    return openai.OpenAI()


def test_chat_text(client):
    found = client.chat.completions.create(model=MODEL, messages=user(QUESTION))
    assert "Paris" in found.choices[0].message.content


def test_chat_streaming(client):
    chunks = client.chat.completions.create(model=MODEL, messages=user(QUESTION), stream=True)
    assert "Paris" in "".join(chunk.choices[0].delta.content or "" for chunk in chunks)


@pytest.mark.smoke
def test_chat_tools(client):
    messages = user(WEATHER)
    with client.chat.completions.stream(model=MODEL, messages=messages, tools=TOOLS) as stream:
        message = stream.get_final_completion().choices[0].message
    (call,) = message.tool_calls
    assert call.function.parsed_arguments == Place(city="Paris")
    messages += [message, {"role": "tool", "tool_call_id": call.id, "content": RESULT}]
    found = client.chat.completions.create(model=MODEL, messages=messages, tools=TOOLS)
    assert "sunny" in found.choices[0].message.content


def test_chat_typed_output(client):
    found = client.chat.completions.parse(
        model=MODEL, messages=user(QUESTION), response_format=Place
    )
    assert found.choices[0].message.parsed == Place(city="Paris")


def test_responses_text(client):
    assert "Paris" in client.responses.create(model=MODEL, input=QUESTION).output_text


def test_responses_streaming(client):
    with client.responses.stream(model=MODEL, input=QUESTION) as stream:
        text = "".join(each.delta for each in stream if each.type == "response.output_text.delta")
        assert stream.get_final_response().output_text == text
    assert "Paris" in text


@pytest.mark.smoke
def test_responses_tools(client):
    items = user(WEATHER)
    with client.responses.stream(model=MODEL, input=items, tools=TOOLS) as stream:
        output = stream.get_final_response().output
    (call,) = (item for item in output if item.type == "function_call")
    assert call.parsed_arguments == Place(city="Paris")
    items += [*output, {"type": "function_call_output", "call_id": call.call_id, "output": RESULT}]
    assert "sunny" in client.responses.parse(model=MODEL, input=items, tools=TOOLS).output_text


def test_responses_typed_output(client):
    found = client.responses.parse(model=MODEL, input=QUESTION, text_format=Place)
    assert found.output_parsed == Place(city="Paris")


@pytest.mark.filterwarnings("ignore:deprecated")
def test_scoring(client):
    (choice,) = client.completions.create(
        model=MODEL, prompt=QUESTION, echo=True, logprobs=1, max_tokens=0
    ).choices
    assert choice.text == QUESTION
    assert max(choice.logprobs.token_logprobs[1:]) <= 0
