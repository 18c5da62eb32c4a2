"""The simulation's command: `uv run python -m tests.sim.machines --seeds 500`; `--replay SEED` prints a trace."""

from tests.sim.combined.command import command
from tests.sim.machines.mutants import MUTANTS
from tests.sim.machines.scenario import play

if __name__ == "__main__":
    command(play, MUTANTS, "Lose whole machines under load, and check safety, liveness and the pauses.")()
