import pytest

from tests.clients.errands import MODEL, QUESTION, WEATHER, Place, user, weather_tool

langchain_openai = pytest.importorskip("langchain_openai", reason="nox -s clients installs it")
agents = pytest.importorskip("langchain.agents")


@pytest.fixture
def model():
    return langchain_openai.ChatOpenAI(model=MODEL)


def test_text(model):
    assert "Paris" in model.invoke(QUESTION).text


def test_streaming(model):
    assert "Paris" in "".join(chunk.text for chunk in model.stream(QUESTION))


def test_tools(model):
    tool, cities = weather_tool()
    messages = agents.create_agent(model, [tool]).invoke({"messages": user(WEATHER)})["messages"]
    assert (cities, "sunny" in messages[-1].text) == (["Paris"], True)


def test_streamed_tools(model):
    first, *others = model.bind_tools([weather_tool()[0]]).stream(WEATHER)
    assert [call["args"] for call in sum(others, first).tool_calls] == [{"city": "Paris"}]


def test_typed_output(model):
    assert model.with_structured_output(Place).invoke(QUESTION) == Place(city="Paris")


def test_typed_output_by_a_named_tool(model):
    typed = model.with_structured_output(Place, method="function_calling")
    assert typed.invoke(QUESTION) == Place(city="Paris")


def test_json_mode(model):
    typed = model.with_structured_output(method="json_mode")
    assert isinstance(typed.invoke(f"{QUESTION} Answer in JSON, with the key `city`."), dict)
