"""A table with a date, a text and a price."""

import csv
import random
from datetime import date, timedelta
from pathlib import Path

WORDS = ("the", "my", "order", "parcel", "was", "very", "again", "box", "today")


def write_orders(path: Path, num_rows: int = 400) -> None:
    """Write orders whose refund rises by 20 at weekends, by 20 if broken, and with the price."""
    generator, rows = random.Random(0), [("ordered", "message", "price", "refund")]
    for _ in range(num_rows):
        day = date(2024, 1, 1) + timedelta(generator.randrange(80))
        state, price = generator.choice(["broken", "fine"]), generator.uniform(5, 2000)
        refund = 20 * (day.weekday() > 4) + 20 * (state == "broken") + price / 100
        message = " ".join([*generator.sample(WORDS, 4), state])
        rows.append((f"{day:%d/%m/%Y}", message, f"${price:,.2f}", f"${refund:.2f}"))
    with path.open("w", newline="") as file:
        csv.writer(file).writerows(rows)
