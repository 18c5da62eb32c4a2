"""python -m tests.differential [--seeds N] [--first SEED]: compare random sequences with Mosquitto's behaviour."""

import argparse
import sys

from tests.differential.sequences import SETTINGS, compare
from tests.support.mqtt.mosquitto import mosquitto

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--seeds", type=int, default=100)
parser.add_argument("--first", type=int, default=0)
options = parser.parse_args()
messages, differing = 0, []
with mosquitto(*SETTINGS) as port:
    for seed in range(options.first, options.first + options.seeds):
        try:
            messages += compare(seed, port)
        except AssertionError as error:
            differing.append(seed)
            print(f"seed {seed}:\n{error}\n", flush=True)
print(f"{options.seeds} sequences, {messages} messages compared, {len(differing)} sequences differ: {differing}")
sys.exit(bool(differing))
