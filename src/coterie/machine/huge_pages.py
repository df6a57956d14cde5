"""Makes torch allocate large tensors in huge pages, where Linux provides them only on request."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

KERNEL_SETTING = Path("/sys/kernel/mm/transparent_hugepage/enabled")
TORCH_VARIABLE = "THP_MEM_ALLOC_ENABLE"


def request_huge_pages(setting: Path = KERNEL_SETTING) -> None:
    """Enable huge pages for this process and its children. Call this before importing torch.

    The C library maps each tensor above 32 MiB anew, so a step of a language model touches hundreds
    of thousands of fresh pages of 4 KiB.
    """
    with suppress(OSError):  # not Linux, or a kernel without them
        if "[madvise]" in setting.read_text():
            os.environ.setdefault(TORCH_VARIABLE, "1")
