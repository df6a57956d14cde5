import asyncio

import pytest

from tests.clients.errands import MODEL, QUESTION, WEATHER, Place, weather_tool

agents = pytest.importorskip("agents", reason="nox -s clients installs it")
agents.set_tracing_disabled(True)


@pytest.fixture(scope="module")
def run():
    """The SDK shares its connections among all runs, so they need one event loop."""
    with asyncio.Runner() as runner:
        yield runner.run


def agent(**settings):
    return agents.Agent(name="Helper", instructions="Help the user.", model=MODEL, **settings)


async def streamed(agent, text):
    result = agents.Runner.run_streamed(agent, text)
    events = [each.data async for each in result.stream_events() if hasattr(each, "data")]
    return "".join(each.delta for each in events if each.type == "response.output_text.delta")


def test_text(run):
    assert "Paris" in run(agents.Runner.run(agent(), QUESTION)).final_output


def test_streaming(run):
    assert "Paris" in run(streamed(agent(), QUESTION))


def test_tools(run):
    tool, cities = weather_tool()
    result = run(agents.Runner.run(agent(tools=[agents.function_tool(tool)]), WEATHER))
    assert (cities, "sunny" in result.final_output) == (["Paris"], True)


def test_streamed_tools(run):
    tool, cities = weather_tool()
    assert "sunny" in run(streamed(agent(tools=[agents.function_tool(tool)]), WEATHER))
    assert cities == ["Paris"]


def test_typed_output(run):
    result = run(agents.Runner.run(agent(output_type=Place), QUESTION))
    assert result.final_output == Place(city="Paris")


def test_a_conversation_goes_on(run):
    items = run(agents.Runner.run(agent(), QUESTION)).to_input_list()
    items.append({"role": "user", "content": QUESTION})
    assert "Paris" in run(agents.Runner.run(agent(), items)).final_output
