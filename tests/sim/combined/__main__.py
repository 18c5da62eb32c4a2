"""The simulation's command: `uv run python -m tests.sim.combined --seeds 2000`; `--replay SEED` prints a trace."""

from tests.sim.combined.command import command
from tests.sim.combined.mutants import MUTANTS
from tests.sim.combined.scenario import play

if __name__ == "__main__":
    command(play, MUTANTS, "Run MQTT and SDK clients with roles, limits and faults, and check safety and liveness.")()
