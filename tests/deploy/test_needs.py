from coterie.deploy.needs import GIB, needs_of_run


def test_a_run_gives_its_largest_agent_and_the_cores_in_use():
    memory = [{"kind": "memory", "used_bytes": num * GIB} for num in (1, 4, 2)]
    clocks = ((0, 5), (10, 35), (50, 2), (60, 32))  # it was started again in between
    work = [{"kind": "work", "member": "a", "time_s": t, "cpu_s": cpu} for t, cpu in clocks]
    needs = needs_of_run([*memory, *work], "x")
    assert (needs.memory_bytes, needs.cores) == (5 * GIB, 3)
    assert needs_of_run(memory, "x") is None


def test_an_agent_also_needs_the_memory_of_its_real_ranks():
    events = [
        {"kind": "memory", "used_bytes": 2 * GIB},
        {"kind": "checkpoint", "num_bytes": 1000},
        {"kind": "summary", "steps": 3, "rank_bytes": GIB},
    ]
    needs = needs_of_run(events, "x", ranks_per_agent=2)
    assert (needs.memory_bytes, needs.snapshot_bytes) == (5 * GIB, 1000)
