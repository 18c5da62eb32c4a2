"""`python -m kittiwake` runs the same entry point as the installed `kittiwake` command."""

from importlib.metadata import distribution

if __name__ == "__main__":
    distribution("kittiwake").entry_points["kittiwake"].load()(prog_name="kittiwake")
