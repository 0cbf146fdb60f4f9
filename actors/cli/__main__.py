"""Runs the `trio-settlement` command as `python -m actors.cli`."""

from actors.cli import main

if __name__ == "__main__":
    main()
