"""The helpers that `test_capacity.py` shares with other test modules."""

from autoscaler.inputs.signals import LAYERS, Signals, SliceSignals
from autoscaler.model.costs import NAMES, Coefficients, Load, terms, wakes
from cluster.messages import ACCESS_POINT, CONNECTION_POINT, EXIT_POINT, MATCHER

TRUTH: Coefficients = {
    CONNECTION_POINT: {"f": 2e-6, "g": 1e-6, "u": 1e-4, "m": 0.0, "w": 1e-4},
    ACCESS_POINT: {"f": 5e-6, "d": 2e-6, "u": 1e-6, "m": 0.0, "w": 1e-4},
    MATCHER: {"a": 2e-5, "r": 0.0, "b": 2e-9, "u": 2e-4, "m": 0.0, "w": 1e-4},
    EXIT_POINT: {"a": 0.0, "f": 2e-5, "c": 5e-6, "g": 2e-6, "m": 0.0, "w": 1e-4},
}


def sizes(matchers: int, exit_points: int = 1, access_points: int = 1, connection_points: int = 1) -> dict[str, int]:
    return {
        CONNECTION_POINT: connection_points,
        ACCESS_POINT: access_points,
        MATCHER: matchers,
        EXIT_POINT: exit_points,
    }


def share(truth: Coefficients, layer: str, size: dict[str, int], load: Load) -> float:
    work = sum(term * truth[layer][name] for term, name in zip(terms(layer, size, load), NAMES[layer], strict=False))
    work, waking = work * load.publications_per_s, truth[layer]["w"] * wakes(layer, size, load)
    return (work + waking) / (1 + waking) if layer == CONNECTION_POINT else work + waking


def signals(**changes: object) -> Signals:
    one = dict.fromkeys(LAYERS, 1)
    slices = [
        SliceSignals(layer=layer, slot=1, useful_share=0.2, subscriptions=5_000 if layer == MATCHER else None)
        for layer in LAYERS
    ]
    values = {
        "interval_s": 1.0,
        "epoch": 1,
        "sizes": one,
        "publications_per_s": 100.0,
        "notifications_per_s": 250.0,
        "slices": tuple(slices),
    }
    return Signals(**{**values, **changes})  # type: ignore[arg-type]


def reported(
    size: dict[str, int], load: Load, scale: float = 1.0, truth: Coefficients | None = None, **changes: object
) -> Signals:
    slices = []
    for layer in LAYERS:
        for slot in range(size[layer]):
            slices.append(
                SliceSignals(
                    layer=layer,
                    slot=slot,
                    useful_share=min(1.0, share(truth or TRUTH, layer, size, load) * scale),
                    subscriptions=int(load.subscriptions) // size[layer] if layer == MATCHER else None,
                )
            )
    return signals(
        sizes=size,
        publications_per_s=load.publications_per_s,
        notifications_per_s=load.publications_per_s * load.notifications_per_publication,
        slices=tuple(slices),
        **changes,
    )
