"""Runs the demo: a local cluster with six subscribers, and a check that each receives exactly its matches.

1. The oracle processes start evaluating the filters on the same readings.
2. The cluster starts, six clients subscribe, and one client publishes all readings at full speed. Meanwhile the
   cluster splits and grows (`growth.py`). The publisher slows down if the readings would run out before that.
3. The demo waits for the oracle, for outstanding deliveries, and then for a short quiet period.
4. It compares the deliveries publication by publication (`tally.py`), including duplicates, order and a sample of the
   contents. The result determines the exit code.
5. With --stay, the replay continues for the web page (`city.py`).

With --report, the cluster also writes its matched output, a seventh client subscribes to everything so that the output
is complete, and the added matcher leaves again during the run.
"""

import asyncio
import itertools
import sys
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from actors.broker.clients.publishing import Refused, publish_all
from actors.broker.monitoring.status_text import lost_members
from actors.broker.monitoring.text_table import aligned
from actors.broker.startup.run_files import running_at
from actors.tools.demo import city as demo_city
from actors.tools.demo.growth import EAGER, Growth
from actors.tools.demo.oracle import Oracle, Source
from actors.tools.demo.tally import DeliveryComparison, DeliveryTally, verify
from cluster.config import ClientPort, Config, RebalancingSettings, StoreSettings, Timing, load_config
from cluster.config.logs import LogSettings
from cluster.errors import KittiwakeError, RejectedError
from cluster.helpers.files import exists
from cluster.helpers.quantities import plural
from cluster.helpers.resources import usable_cores, whole_cores
from cluster.messages.documents import OperationStatus
from cluster.output.disk import LocalDisk
from cluster.output.running_lock import wait_for_lock
from cluster.readings import Readings, ReadingsReport
from cluster.readings.source import Publication, describe_report

PUBLISHER = "demo-publisher"
OUTPUT = "output"
"""The folder for the log of matched publications, inside the demo report's folder."""
SLOWS_AFTER = 0.8
"""The share of the readings after which the publisher slows down, for as long as the cluster is changing."""
SLOW_BATCH, SLOW_S = 50, 0.1
"""A slow publisher sends this many readings at this interval."""
PATIENT = Timing(role_lost_ms=10_000)
"""The demo's clients can starve a process on a small machine. A crash is still detected at once."""
READINGS = 100_000
TERMINAL_S, LOG_S = 0.25, 5.0  # interval between progress updates

Connect = Callable[..., AbstractAsyncContextManager[Any]]
type Show = Callable[[str], None]


@dataclass(frozen=True, slots=True)
class DemoSubscriber:
    """A demo subscriber's name, kind of filter, and filter text."""

    name: str
    kind: str
    filter: str


MADRID = (
    DemoSubscriber("alarm", "a threshold", "no2 > 80"),
    DemoSubscriber("centre", "a box", "lat between 40.41 and 40.43 and lon between -3.715 and -3.68"),
    DemoSubscriber("squares", "a prefix", 'station starts_with "Pza"'),
    DemoSubscriber("health", "a disjunction", "o3 > 120 or pm10 > 50 or co > 1.5"),
    DemoSubscriber("hidden", "a negation", 'no2 > 60 and not (station_type == "UT")'),
    DemoSubscriber("hills", "is not true", "altitude > 700 and (no2 <= 60) is not true"),
)
ARCHIVE = DemoSubscriber("archive", "everything", "exists quantity")
CITY = (
    MADRID[0],
    DemoSubscriber("centre", "a box", "lat between 41.345 and 41.365 and lon between 2.235 and 2.265"),
    DemoSubscriber("squares", "a prefix", 'station starts_with "Plaza"'),
    MADRID[3],
    MADRID[4],
    DemoSubscriber("hills", "is not true", "altitude > 150 and (no2 <= 60) is not true"),
)


@dataclass(slots=True)
class Pace:
    live_s: float
    """Interval between progress updates."""
    poll_s: float = 0.05
    quiet_s: float = 0.5
    """How long to watch for unexpected deliveries once all expected ones have arrived."""
    settle_s: float = 15.0
    """How long to wait without any delivery before giving up on the missing ones."""
    watch_s: float = 2.0  # the interval between checks for lost processes


@dataclass(frozen=True, slots=True)
class DemoOutcome:
    right: bool
    """Whether the subscribers received exactly the expected deliveries."""
    operations: list[OperationStatus]


async def demo(
    config: Config | None,
    data: str | None,
    limit: int | None,
    arm_signals: Callable[[], None],
    show: Show,
    report: Path | None = None,
    *,
    encoding: str | None = None,
    stay: bool = False,
    open_page: Show | None = None,
) -> DemoOutcome:
    """Run the whole demo.

    Args:
        config: None runs the demo's own cluster on free ports, which starts as one process and splits early.
        data: A folder of Madrid's air-quality files, or None for generated readings.
        report: The folder in which to write the matched output, replacing that of an earlier demo.
        encoding: That of the files in `data`, or None for UTF-8.
        stay: After a correct result, keep replaying until a signal arrives.
        open_page: Called with the web page's URL.
    """
    from actors.broker.startup.owners import take_output
    from actors.launch import launch
    from actors.services.web.child import web_child
    from actors.services.web.listening import check_page

    source = Source(data, READINGS, limit, encoding)
    readings = source.open()  # fail on a wrong path before anything starts
    interests: tuple[DemoSubscriber, ...] = CITY if data is None else MADRID
    has_default_config = config is None
    if config is None:
        config = demo_city.with_page(demo_config(), data)
        config = demo_city.with_history(config) if stay else config
        if running_at(config.directory) is None:
            demo_city.delete_earlier_readings(config)
    config = without_login(config, show)
    if not has_default_config:
        config = apart_from_stored_data(config, show)
    if report is not None:
        interests = (*interests, ARCHIVE)
        config = with_output(config, report / OUTPUT, show)
    check_page(config)
    started = time.perf_counter()
    with Oracle(source, [interest.filter for interest in interests], min(4, whole_cores())) as oracle:
        async with web_child(config, show) as page, AsyncExitStack() as stack:
            if page is not None:
                page.announce(matchers=0)
                show(f"the city: {page.url}{demo_city.FIRST_VIEW}")
                if open_page is not None:
                    open_page(page.url + demo_city.FIRST_VIEW)
            show("starting the cluster")
            prepare = partial(take_output, config)
            broker = await stack.enter_async_context(launch(config, fresh=True, say=show, prepare=prepare))
            arm_signals()  # starting Ray has replaced the SIGTERM handler
            if page is not None:
                page.announce(matchers=config.layers.matchers)
            show(
                f"up in {time.perf_counter() - started:.1f} s: {_layers(config)}; "
                f"clients connect to {', '.join(broker.endpoints)}"
            )
            from cluster.client import connect

            async def lost() -> list[str]:
                return lost_members(await broker.status())

            def show_between(line: str) -> None:
                live("")
                show(line)

            live = _live_line if sys.stderr.isatty() else _live_log
            growth = Growth(broker.admin, config.layers.matchers, lambda: _share(readings, limit), show_between)
            splits = has_default_config and usable_cores()[0] >= 2  # with one core, a cluster does not split
            shrinks = report is not None
            right = await play(
                broker.endpoints,
                readings,
                limit,
                interests,
                connect=connect,
                expected=lambda: asyncio.to_thread(oracle.result),
                lost=lost,
                show=show,
                live=live,
                pace=Pace(TERMINAL_S if sys.stderr.isatty() else LOG_S),
                meanwhile=lambda: growth.run(splits=splits, grows=splits or shrinks, shrinks=shrinks),
            )
            outcome = DemoOutcome(right, [] if report is None else await broker.admin.transitions())
            if stay and right and page is not None:
                published = readings.report.published if limit is None else min(limit, readings.report.published)
                page.announce(delivered=published, matchers=growth.matchers)
                # The replay continues after the published readings, unless they were all of `data`. It then starts
                # again.
                skip = 0 if data is not None and limit is None else published
                with suppress(asyncio.CancelledError):  # Ctrl-C is the normal way to end this part
                    grows = growth.matchers == config.layers.matchers
                    year = demo_city.city_year(data, encoding)
                    await demo_city.go_on(config, broker, page, year, skip, show, grows=grows)
    return outcome


def without_login(config: Config, show: Show) -> Config:
    """Return a copy of the configuration that listens only on loopback, and has no users or TLS.

    The demo's clients have no credentials.

    Raises:
        KittiwakeError: The data directory has a users file, which would apply to the demo's cluster too.
    """
    if config.users is not None or config.client_port.tls is not None:
        show("without the users and the TLS of the configuration, for this machine alone")
        port = ClientPort(port=config.client_port.port)
        web = msgspec.structs.replace(config.web, host=port.host, tls=None)
        config = msgspec.structs.replace(config, users=None, client_port=port, web=web)
    if exists(config.users_file):
        raise KittiwakeError(
            f"the demo's clients cannot log in to a cluster with users, and there is {config.users_file}; "
            "choose a configuration with another data_directory"
        )
    return config


def apart_from_stored_data(config: Config, show: Show) -> Config:
    """Keep the demo away from an existing cluster, whose queues, output and sinks would take its readings for real."""
    if config.store.url is None and not any(config.directory.glob("*.db")):
        return config
    folder = str(config.directory / "kittiwake-demo")
    show(f"this cluster may have data, so the demo runs in {folder}, without its store, sinks and pipeline")
    output = msgspec.structs.replace(config.output, path=config.output.path and f"{folder}/{OUTPUT}")
    return msgspec.structs.replace(
        config, data_directory=folder, output=output, store=StoreSettings(), sinks={}, pipeline=None
    )


def with_output(config: Config, folder: Path, show: Callable[[str], None]) -> Config:
    """Return the configuration changed to log matched publications in this folder. Moves an earlier log aside."""
    if (folder / "_kittiwake").is_dir():
        if (lock := wait_for_lock(LocalDisk(folder), False, 0.0)) is None:
            raise KittiwakeError(f"a running cluster writes to {folder}; choose another folder for --report")
        with lock:  # nothing proves that a demo wrote the log
            aside = next(one for number in itertools.count(1) if not exists(one := Path(f"{folder}.{number}")))
            show(f"the earlier {folder} is kept as {folder.rename(aside)}")
    folder.mkdir(parents=True, exist_ok=True)
    output = msgspec.structs.replace(config.output, path=str(folder.resolve()))
    return msgspec.structs.replace(config, output=output)


def _share(readings: Readings, limit: int | None) -> float:
    """Return the fraction of the readings that has been read so far."""
    return readings.fraction if limit is None else max(readings.fraction, readings.report.published / limit)


async def _nothing() -> None:
    return


def _layers(config: Config) -> str:
    layers = config.layers
    return ", ".join(
        (
            plural(layers.connection_points, "connection point"),
            plural(layers.access_points, "access point"),
            plural(layers.matchers * layers.matcher_copies, "matcher"),
            plural(layers.exit_points, "exit point"),
        )
    ) + (", all in one process" if config.starts_shared else "")


def demo_config() -> Config:
    """Return a configuration with its own name, directory and free ports, so that it can run beside other clusters."""
    local = load_config(None)
    return Config(
        name="demo",
        data_directory=str(local.directory.with_name("demo")),
        client_port=ClientPort(host="127.0.0.1", port=0),
        processes=EAGER,
        rebalancing=RebalancingSettings(automatic=False),  # or it would add a worker instead of splitting
        timing=PATIENT,
        log=LogSettings(level="error"),  # the demo reports the changes and any lost process itself
    )


async def play(
    endpoints: list[str],
    readings: Readings,
    limit: int | None,
    interests: tuple[DemoSubscriber, ...],
    *,
    connect: Connect,
    expected: Callable[[], Awaitable[bytes]],
    lost: Callable[[], Awaitable[list[str]]],
    show: Show,
    live: Show,
    pace: Pace,
    meanwhile: Callable[[], Coroutine[Any, Any, None]] = _nothing,
) -> bool:
    """Subscribe, publish, compare and print the results on a running cluster. Return whether they are correct.

    Args:
        connect: Like `cluster.client.connect`.
        expected: Returns the oracle's result.
        lost: Returns the names of the cluster's lost processes. Polled during the run.
        live: Shows a progress line. Called with "" at the end.
        meanwhile: Runs concurrently, and is cancelled at the end. The last readings are published slowly until it ends.

    Raises:
        KittiwakeError: The cluster lost a process.
    """
    tally = DeliveryTally(PUBLISHER, len(interests))
    refused: list[RejectedError] = []
    async with AsyncExitStack() as stack:
        streams = []
        for place, interest in enumerate(interests):
            url = endpoints[place % len(endpoints)]
            client = await stack.enter_async_context(connect(url, client_id=f"demo-{interest.name}"))
            streams.append(await client.subscribe(interest.filter))
            show(f"{interest.name:<8} wants {interest.filter}")
        publisher = await stack.enter_async_context(connect(endpoints[0], client_id=PUBLISHER))
        show("")
        try:
            async with asyncio.TaskGroup() as tasks:
                helpers = [tasks.create_task(_follow(stream, place, tally)) for place, stream in enumerate(streams)]
                start = time.perf_counter()
                helpers.append(tasks.create_task(_watch(lost, pace.watch_s)))
                helpers.append(changing := tasks.create_task(meanwhile()))
                helpers.append(tasks.create_task(_show_live(tally, readings, start, live, pace.live_s)))
                feed = _feed(readings, limit, tally)
                await publish_all(publisher, _early(feed, lambda: _share(readings, limit)), "matched", refused.append)
                rate = tally.published / max(time.perf_counter() - start, 1e-9)
                slow_s = await _publish_slowly(publisher, feed, changing, refused.append)
                await publish_all(publisher, feed, "matched", refused.append)
                seconds = time.perf_counter() - start
                helpers.pop().cancel()  # the progress line
                live("")
                if slow_s >= SLOW_S:
                    show(f"the publisher slowed down for {slow_s:.1f} s, so that the readings outlasted the changes")
                _show_report(readings.report, show)
                bits = await expected()
                await _settle(tally, bits, pace)
                for helper in helpers:
                    helper.cancel()
        except BaseExceptionGroup as group:
            raise _first(group) from group
        refusals = publisher.rejected + sum(error.sequence is None for error in refused)
    return _show_result(interests, tally, bits, refusals, summary(tally, bits, seconds, rate), show)


def _early(feed: Iterator[Publication], share: Callable[[], float]) -> Iterator[Publication]:
    """Yield the readings up to the share SLOWS_AFTER."""
    for count, publication in enumerate(feed, 1):
        yield publication
        if not count % SLOW_BATCH and share() >= SLOWS_AFTER:
            return


async def _publish_slowly(
    client: Any, feed: Iterator[Publication], until: asyncio.Task[None], refused: Refused
) -> float:
    """Publish small batches until the task or the readings end, and return the seconds that this has taken."""
    began_s = time.perf_counter()
    while not until.done() and (first := next(feed, None)) is not None:
        await publish_all(client, itertools.chain([first], itertools.islice(feed, SLOW_BATCH - 1)), "matched", refused)
        await asyncio.wait([until], timeout=SLOW_S)
    return time.perf_counter() - began_s


def _show_report(report: ReadingsReport, show: Show) -> None:
    show(describe_report(report))
    for trouble in report.troubles:
        show(f"  {trouble}")
    more = report.trouble_count - len(report.troubles)
    if more:
        show(f"  and {more:,} more like these")


def _show_result(
    interests: tuple[DemoSubscriber, ...],
    tally: DeliveryTally,
    bits: bytes,
    refusals: int,
    speed: list[str],
    show: Show,
) -> bool:
    """Compare the actual deliveries with the expected ones, show the comparison, and return whether they agree."""
    comparisons, faults = verify(tally, bits, [interest.name for interest in interests], refusals)
    show("")
    for line in table(interests, tally, comparisons):
        show(line)
    show("")
    for line in speed:
        show(line)
    for fault in faults:
        show(f"WRONG: {fault}")
    if not faults:
        show("Each subscriber got exactly the publications that the oracle expected, once each, in order.")
    return not faults


def _feed(readings: Readings, limit: int | None, tally: DeliveryTally) -> Iterator[Publication]:
    sent = tally.sent
    for publication in itertools.islice(readings, limit):
        sent(publication)
        yield publication


async def _follow(stream: Any, place: int, tally: DeliveryTally) -> None:
    arrived = tally.arrived
    async for notification in stream:
        if arrived(place, notification.publisher, notification.sequence):
            tally.content(place, notification.sequence, notification.attributes)


async def _watch(lost: Callable[[], Awaitable[list[str]]], every_s: float) -> None:
    while True:
        await asyncio.sleep(every_s)
        if names := await lost():
            raise KittiwakeError(f"the cluster has lost {', '.join(names)}")


async def _show_live(tally: DeliveryTally, readings: Readings, start: float, live: Show, every_s: float) -> None:
    before, before_s = 0, start
    while True:
        await asyncio.sleep(every_s)
        now_s = time.perf_counter()
        rate = (tally.published - before) / max(now_s - before_s, 1e-9)
        before, before_s = tally.published, now_s
        live(
            f"{100 * readings.fraction:3.0f} %  published {tally.published:,} ({rate:,.0f}/s)  "
            f"delivered {tally.delivered:,}"
        )


async def _settle(tally: DeliveryTally, bits: bytes, pace: Pace) -> None:
    """Wait until all expected deliveries have arrived and the cluster is quiet, or until deliveries stall."""
    matched = [one.matched for one in tally.compare(bits)]
    count, since = tally.arrivals, time.perf_counter()
    while True:
        await asyncio.sleep(pace.poll_s)
        now = time.perf_counter()
        if tally.arrivals != count:
            count, since = tally.arrivals, now
        complete = all(one.delivered >= wanted for one, wanted in zip(tally.received, matched, strict=True))
        if now - since >= (pace.quiet_s if complete else pace.settle_s):
            return


def _first(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first leaf exception of a group, which can be reported in one line."""
    error: BaseException = group
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error


def table(
    interests: tuple[DemoSubscriber, ...], tally: DeliveryTally, comparisons: list[DeliveryComparison]
) -> list[str]:
    head = "SUBSCRIBER INTEREST PUBLISHED MATCHED DELIVERED MISSING SURPLUS DUPLICATE DISORDER"
    rows = [head.split()]
    for interest, one, comparison in zip(interests, tally.received, comparisons, strict=True):
        counts = (
            tally.published,
            comparison.matched,
            one.delivered,
            comparison.missing,
            comparison.surplus + one.foreign,
            one.duplicates,
            one.out_of_order,
        )
        rows.append([interest.name, interest.kind, *(f"{count:,}" for count in counts)])
    return aligned(rows, numbers_from=2)


def summary(tally: DeliveryTally, bits: bytes, seconds: float, rate: float) -> list[str]:
    matched = len(bits) - bits.count(0)
    lines = [
        f"{tally.published:,} published in {seconds:.1f} s: {rate:,.0f} publications/s at full speed; "
        f"{matched:,} of them matched, {tally.delivered:,} notifications delivered"
    ]
    p50, p99 = tally.delay_s(0.5), tally.delay_s(0.99)
    if p50 is not None and p99 is not None:
        lines.append(
            f"latency from publish to receipt, including the publisher's queue: "
            f"p50 {1000 * p50:,.1f} ms, p99 {1000 * p99:,.1f} ms"
        )
    return lines


def _live_line(text: str) -> None:
    sys.stderr.write(f"\r\x1b[K{text}")
    sys.stderr.flush()


def _live_log(text: str) -> None:
    if text:
        sys.stderr.write(text + "\n")
        sys.stderr.flush()
