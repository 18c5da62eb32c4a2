"""Each client sees the same from Kittiwake as from Mosquitto."""

from tests.differential.sequences import SETTINGS, compare
from tests.support.mqtt.mosquitto import NEEDED, mosquitto


@NEEDED
def test_random_sequences():
    with mosquitto(*SETTINGS) as port:
        assert sum(compare(seed, port) for seed in range(25)) > 100
