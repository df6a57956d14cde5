"""The made-up tool and call with which chat templates are probed."""

PROBE = "coterie_probe"
PROBE_TOOL = {
    "type": "function",
    "function": {
        "name": PROBE,
        "description": "Does nothing.",
        "parameters": {
            "type": "object",
            "properties": {"value": {"type": "integer", "description": "A number."}},
            "required": ["value"],
        },
    },
}
PROBE_CALL = {
    "id": "call00001",  # Mistral's templates require nine letters or digits.
    "type": "function",
    "function": {"name": PROBE, "arguments": {"value": 1}},
}
