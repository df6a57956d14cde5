"""Runs a rank as `python -m coterie.scripts.ranks`. Its agent sends the setup on standard input."""

if __name__ == "__main__":
    from coterie.scripts.ranks.rank_main import main

    main()
