import pytest

from tests.clients.errands import MODEL, QUESTION, WEATHER, Place, weather_tool

pydantic_ai = pytest.importorskip("pydantic_ai", reason="nox -s clients installs it")


def agent(**settings):
    return pydantic_ai.Agent(f"openai:{MODEL}", **settings)


def test_text():
    assert "Paris" in agent().run_sync(QUESTION).output


def test_streaming():
    assert "Paris" in "".join(agent().run_stream_sync(QUESTION).stream_text(delta=True))


def test_tools():
    tool, cities = weather_tool()
    assert "sunny" in agent(tools=[tool]).run_sync(WEATHER).output
    assert cities == ["Paris"]


def test_streamed_tools():
    tool, cities = weather_tool()
    assert "sunny" in agent(tools=[tool]).run_stream_sync(WEATHER).get_output()
    assert cities == ["Paris"]


def test_typed_output():
    assert agent(output_type=Place).run_sync(QUESTION).output == Place(city="Paris")


def test_typed_output_by_a_schema():
    typed = agent(output_type=pydantic_ai.NativeOutput(Place))
    assert typed.run_sync(QUESTION).output == Place(city="Paris")


def test_a_conversation_goes_on():
    history = agent().run_sync(QUESTION).all_messages()
    assert "Paris" in agent().run_sync(QUESTION, message_history=history).output
