"""The simulation's command: `uv run python -m tests.sim.combined --seeds 2000`; `--replay SEED` prints a trace."""

import click

from tests.sim.combined.command import command
from tests.sim.combined.features import FEATURES
from tests.sim.combined.mutants import MUTANTS
from tests.sim.combined.scenario import play

if __name__ == "__main__":
    text = f"`a,b` runs these features alone, and `+a,-b` changes each seed's own. They are {', '.join(FEATURES)}."
    main = command(play, MUTANTS, "Run random subsets of workloads and faults, and check safety and liveness.")
    click.option("--features", "forced", default="", help=text)(main)()
