from coterie.runs.log import events
from coterie.runs.recorder import MemoryEvents


def test_an_agent_above_its_limit_is_reported_once():
    logged = []
    memory = MemoryEvents(logged.append, limits_bytes={"pi": 2 * 10**9})
    for used_gb in (1, 3, 4):
        memory.record("pi", used_gb * 10**9)
    (warning,) = (event.text for event in logged if isinstance(event, events.RunWarning))
    assert warning.startswith("pi uses 3 GB of memory, which exceeds its limit of 2 GB.")
