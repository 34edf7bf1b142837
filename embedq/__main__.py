"""Entry point for `python -m embedq`."""

from embedq.cli import main

if __name__ == "__main__":
    main()
