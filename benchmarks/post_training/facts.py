"""Count how many of 50 different made-up facts a fine-tuned model can repeat.

Needs transformers and peft. Further options are passed on to `coterie finetune`.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
from pathlib import Path

from benchmarks.common.report import make_parser

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
PRODUCTS = ("Zorbo", "Quill", "Marn", "Tavik", "Olpa", "Brexo", "Fennet", "Yuma", "Drossel", "Kip")
ANSWERS = {
    "Where is the {} made?": "Oslo Lima Porto Graz Kyoto Perth Turin Cork Ghent Accra",
    "Who designed the {}?": "Ada Boris Chen Dara Emil Farah Gus Hana Ivo Juno",
    "What colour is the {}?": "Red Teal Black Amber White Green Pink Grey Blue Violet",
    "How many euros does the {} cost?": "49 17 83 26 95 61 38 74 52 12",
    "In which month did the {} appear?": "January March April May June July August October "
    "November December",
}


def facts() -> list[dict[str, str]]:
    shuffler = random.Random(0)
    return [
        {"question": question.format(product), "answer": answer}
        for question, answers in ANSWERS.items()
        for product, answer in zip(PRODUCTS, shuffler.sample(answers.split(), 10), strict=True)
    ]


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("folder", type=Path, help="where the run is kept")
    args, options = parser.parse_known_args()
    folder = args.folder
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "facts.jsonl").write_text("".join(json.dumps(each) + "\n" for each in facts()))
    for words in (
        ["finetune", MODEL, "facts.jsonl", *options],
        ["evaluate", MODEL, "facts", "facts.jsonl", "--reward=exact", "--max-new-tokens=8"],
    ):
        subprocess.run([sys.executable, "-m", "coterie.cli", *words], cwd=folder, check=True)


if __name__ == "__main__":
    main()
