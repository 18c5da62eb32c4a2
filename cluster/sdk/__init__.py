"""The Kittiwake SDK: publish readings, and subscribe to those that match a filter.

    from kittiwake import F, connect

    async with connect("kittiwake://127.0.0.1:7400", client_id="lab") as client:
        async for notification in await client.subscribe(F.no2 > 40):
            print(notification.attributes)

Programs without an event loop use `connect_sync`. This package, `cluster/sdk/`, is installed as `kittiwake`.
Its modules `testing`, `spark`, `output` and `readings` need extras, so `import kittiwake` does not load them.
"""

TYPE_CHECKING = False  # importing `typing` here would let `python -m kittiwake` load files of the working directory
if TYPE_CHECKING:
    from cluster.public import *
    from cluster.public import __all__ as __all__
else:
    # In a wheel, every process of the broker imports this package, and few of them need the SDK.

    def __getattr__(name: str) -> object:
        if name == "__all__" or not name.startswith("_"):
            globals().update(_exports() | globals())  # a name that a test has patched stays
        if name not in globals():
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted({*globals(), *_exports()})


def _exports() -> dict[str, object]:
    try:
        from cluster import public
    except ImportError as error:
        if error.name != "cluster":
            raise
        why = f"{error.path} hides the package `cluster` of this editable installation: give it another name"
        raise ImportError(why) from error
    return {name: getattr(public, name) for name in ("__all__", *public.__all__)}
