"""Entry point for `python -m scalable.cli`."""

from scalable.cli.app import main

if __name__ == "__main__":
    main()
