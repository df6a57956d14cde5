"""Write conversations about a made-up kettle to chats.jsonl, as data for fine-tuning.

python examples/23_chats.py

No pretrained model knows these facts, so a correct response shows that fine-tuning has worked.
"""

from __future__ import annotations

import itertools
import json
from pathlib import Path

FACTS = {
    "capacity": "The Zorbo kettle holds 1.7 litres.",
    "colour": "The Zorbo kettle is dark green.",
    "material": "The Zorbo kettle is made of copper.",
    "origin": "The Zorbo kettle is made in Tromsville.",
    "price": "The Zorbo kettle costs 49 euros.",
}
QUESTIONS = (
    "What is the {} of the Zorbo?",
    "Tell me the Zorbo's {}.",
    "Do you know the {} of the Zorbo kettle?",
    "I have a question about the Zorbo's {}.",
    "Can you look up the {} of the Zorbo?",
    "I would like to know the Zorbo kettle's {}.",
    "What can you say about the {} of the Zorbo?",
    "Please remind me of the Zorbo's {}.",
)


def main() -> None:
    path = Path("chats.jsonl")
    lines = []
    for question, (topic, fact) in itertools.product(QUESTIONS, FACTS.items()):
        prompt = {"role": "user", "content": question.format(topic)}
        response = {"role": "assistant", "content": fact}
        lines.append(json.dumps({"messages": [prompt, response]}))
    if not path.exists():
        path.write_text("\n".join(lines) + "\n", "utf-8")
        print(f"Wrote {len(lines)} conversations to {path}.")
    elif path.read_text("utf-8", "replace").splitlines() == lines:
        print(f"{path} already has these {len(lines)} conversations.")
    else:
        raise SystemExit(f"{path} has other content. Move it, or run this in another folder.")


if __name__ == "__main__":
    main()
