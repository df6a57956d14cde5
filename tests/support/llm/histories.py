"""Conversations as applications send them. Each text that the model must see has `Seen`."""

import re

SYSTEM = {"role": "system", "content": "SeenRules"}
TYPES = {"city": {"type": "string", "description": "A city."}}


def tool(**fields):
    return [{"type": "function", "function": {"name": "find", **fields}}]


def described(**properties):
    schema = {"type": "object", "properties": properties, "required": [*properties]}
    return tool(description="Finds.", parameters=schema)


def user(name):
    return {"role": "user", "content": f"Seen{name}"}


def response(name):
    return {"role": "assistant", "content": f"Seen{name}"}


def calls(*ids):
    """Return a response with calls, and their results."""
    functions = ({"name": "find", "arguments": {"city": f"SeenCall{each}"}} for each in ids)
    listed = [
        {"id": i, "type": "function", "function": f} for i, f in zip(ids, functions, strict=True)
    ]
    results = ({"role": "tool", "tool_call_id": i, "content": f"SeenResult{i}"} for i in ids)
    return [{"role": "assistant", "content": None, "tool_calls": listed}, *results]


def texts(messages):
    return re.findall(r"Seen\w+", str(messages))


TOOLS = described(**TYPES)
NULLABLE = {"anyOf": [{"type": "string"}, {"type": "null"}]}
HISTORIES = {
    "one message": ([user("A")], None),
    "turns": ([SYSTEM, user("A"), response("B"), user("C")], None),
    "Codex": ([SYSTEM, {"role": "developer", "content": "SeenMore"}, user("A"), user("B")], None),
    "two responses": ([user("A"), response("B"), response("C"), user("D")], None),
    "late system": ([user("A"), response("B"), SYSTEM, user("C")], None),
    "greeting": ([SYSTEM, response("A"), user("B")], None),
    "only system": ([SYSTEM], None),
    "empty response": ([user("A"), {"role": "assistant", "content": ""}, user("B")], None),
    "only reasoning": ([user("A"), {"role": "assistant", "reasoning": "Hm."}, user("B")], None),
    "call": ([SYSTEM, user("A"), *calls("a1b2c3d4e")], TOOLS),
    "foreign id": ([user("A"), *calls("toolu_1")], TOOLS),
    "two calls": ([user("A"), *calls("a1b2c3d4e", "b1b2c3d4e")], TOOLS),
    "interrupted calls": ([user("A"), *calls("a1b2c3d4e"), user("B")], TOOLS),
    "calls without tools": ([user("A"), *calls("a1b2c3d4e"), response("B"), user("C")], None),
    "bare tool": ([user("A")], tool()),
    "nullable": ([user("A")], described(a={"type": ["string", "null"]}, b=NULLABLE)),
}
