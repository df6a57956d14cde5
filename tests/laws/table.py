"""The loops of the first law: a script prints and saves what it would under plain Python.

The scripts in `loops/` were written from the habits of popular tutorials and repositories, without
reading Coterie's source. If one of them fails, change Coterie and not the script.
"""

import re
import shutil
from dataclasses import dataclass
from pathlib import Path

FOLDER = Path(__file__).with_name("loops")
ROOT = Path(__file__).parents[2]
SCRIPT = "train.py"


@dataclass(frozen=True)
class Loop:
    """One script.

    Attributes:
        name: The name of its file.
        is_ordinary: Whether it is one of the ten most ordinary loops.
        edit: What it needs beyond the tutorial's lines.
        library: The optional library that it imports.
        is_random: Whether it draws from the global generator while it trains. Agents draw other
            numbers than plain Python, so its figures can only be near.
        stops_early: Whether its losses decide the number of its epochs.
        has_epochs: Whether it ends with an epoch, instead of counting steps.
    """

    name: str
    is_ordinary: bool = False
    edit: str = ""
    library: str = ""
    is_random: bool = False
    stops_early: bool = False
    has_epochs: bool = True

    def write(self, folder, prelude, **constants):
        """Write the script into a project, with the probe's lines and other values of constants."""
        source = (FOLDER / f"{self.name}.py").read_text()
        for name, value in constants.items():
            source = re.sub(rf"(?m)^{name} = .*", f"{name} = {value!r}", source)
        count = r'\1probe.count("iterations"); \2'
        source = re.sub(r"(?m)^( +)(.*\.backward\()", count, source, count=1)
        imports = f"import sys; sys.path.append({str(ROOT)!r}); from tests.laws import probe"
        # The prelude shares the first line, so that tracebacks have the numbers of the file.
        (folder / SCRIPT).write_text(f"{imports}; {prelude}; {source}")
        shutil.copy(FOLDER / "synthetic.py", folder)


LOOPS = [
    Loop("quickstart", is_ordinary=True),
    Loop("cifar", is_ordinary=True),
    Loop("transfer_learning", is_ordinary=True),
    Loop("mnist", is_ordinary=True),
    Loop("imagenet", is_ordinary=True),
    Loop("early_stopping", is_ordinary=True, stops_early=True),
    Loop("plateau", is_ordinary=True),
    Loop("history", is_ordinary=True),
    Loop("progress_bar", is_ordinary=True),
    Loop("padded_sequences", is_ordinary=True),
    Loop("word_language_model", edit="a DataLoader in place of slices of the text"),
    Loop("nanogpt", edit="me.batches", is_random=True, has_epochs=False),
    Loop("makemore", has_epochs=False),
    Loop("vae", is_random=True),
    Loop("dcgan", is_random=True),
    Loop("diffusion", is_random=True),
    Loop("clip"),
    Loop("simclr"),
    Loop("mixup"),
    Loop("segmentation"),
    Loop("accumulation", edit="accumulate="),
    Loop("class_weights"),
    Loop("distillation"),
    Loop("matrix_factorisation"),
    Loop("accelerate_nlp", library="accelerate"),
    Loop("no_trainer", library="accelerate"),
    Loop("accelerate_metrics", library="accelerate"),
    Loop("lightning_module", library="lightning"),
    Loop("trainer", library="transformers"),
    Loop("keras_fit", library="keras"),
]
BY_NAME = {loop.name: loop for loop in LOOPS}
