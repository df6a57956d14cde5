"""What each client asks the model to do."""

from typing import Literal

from pydantic import BaseModel

MODEL = "support"
QUESTION = "What is the capital of France?"
WEATHER = "What is the weather in Paris? Use the tool."


class Place(BaseModel):
    """A city."""

    city: Literal["Paris", "Rome"]


def weather_tool():
    """Return a tool, and the list of the cities for which it is called."""
    cities = []

    def get_weather(city: Literal["Paris", "Rome"]) -> str:
        """Get the weather in a city."""
        cities.append(city)
        return f"It is sunny in {city}."

    return get_weather, cities


def user(text):
    return [{"role": "user", "content": text}]
