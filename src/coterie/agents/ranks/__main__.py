"""Runs a rank as `python -m coterie.agents.ranks`. Its agent sends the setup on standard input."""

if __name__ == "__main__":
    from coterie.agents.ranks.rank_main import main

    main()
