"""`uv run python -m tests.sim.sources --seeds 500`."""

from tests.sim.combined.command import command
from tests.sim.sources.mutants import MUTANTS
from tests.sim.sources.scenario import play

if __name__ == "__main__":
    command(play, MUTANTS, "Run sleeping sources and their subscribers through seeded faults.")()
