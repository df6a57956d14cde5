name: Hardware report
description: Send the result of the self-test on a GPU, a Mac or a Windows PC, whether it passed or failed.
title: "Hardware report: "
body:
  - type: markdown
    attributes:
      value: |
        Install Coterie with the `llm` extra, and run this command. Without `--model`, it downloads nothing.

        ```sh
        coterie doctor --self-test --model HuggingFaceTB/SmolLM2-135M-Instruct --report report.md
        ```
  - type: textarea
    id: report
    attributes:
      label: Report
      description: >-
        Paste or attach `report.md`, even if the test did not finish. Coterie hides paths, addresses, user names
        and tokens, but read the file before you publish it.
    validations:
      required: true
  - type: textarea
    id: notes
    attributes:
      label: Notes
      description: Say whether you used a container or WSL, and which other commands worked or failed.
