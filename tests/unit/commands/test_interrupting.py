"""Signals interrupt blocking calls in the main thread, and other signal handlers are notified afterwards."""

import asyncio
import signal
import threading

import pytest

from actors.broker.startup.interrupting import SIGNALS, BrokenOff, call, held
from tests.support.waiting import deadline


@pytest.mark.parametrize("number", SIGNALS)
def test_a_signal_breaks_off_a_call_that_catches_exceptions(number: signal.Signals) -> None:
    former = signal.getsignal(number)

    def work() -> None:
        try:
            signal.raise_signal(number)
        except Exception:
            pytest.fail("no Exception")
        pytest.fail("it goes on")

    with pytest.raises(BrokenOff) as caught:
        call(work)
    assert caught.value.number == number
    assert signal.getsignal(number) is former


def test_what_work_returns_or_raises_comes_out_and_its_handlers_do_not_stay() -> None:
    former = signal.getsignal(signal.SIGTERM)

    def work() -> int:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        return 7

    assert call(work) == 7
    assert signal.getsignal(signal.SIGTERM) is former
    with pytest.raises(ZeroDivisionError):
        call(lambda: 1 // 0)


def test_a_handler_of_work_that_ends_the_process_breaks_it_off() -> None:
    def leave(number: int, frame: object) -> None:
        raise SystemExit(number)

    def work() -> None:
        signal.signal(signal.SIGTERM, leave)
        signal.raise_signal(signal.SIGTERM)

    with pytest.raises(BrokenOff, match="SIGTERM"):
        call(work)


def test_a_loop_hears_of_the_signal_that_broke_off_a_call() -> None:
    async def story() -> None:
        loop = asyncio.get_running_loop()
        heard = asyncio.Event()
        loop.add_signal_handler(signal.SIGINT, heard.set)
        try:
            with pytest.raises(BrokenOff) as caught:
                call(lambda: signal.raise_signal(signal.SIGINT))
            caught.value.pass_on()
            async with deadline():
                await heard.wait()
        finally:
            loop.remove_signal_handler(signal.SIGINT)

    asyncio.run(story())


def test_what_cannot_be_left_half_done_is_finished_first() -> None:
    done = []

    def work() -> None:
        with held():
            signal.raise_signal(signal.SIGINT)
            done.append("whole")

    with pytest.raises(BrokenOff, match="SIGINT"):
        call(work)
    assert done == ["whole"]


def test_a_deferred_signal_is_not_lost_if_the_call_fails() -> None:
    def work() -> None:
        with held():
            signal.raise_signal(signal.SIGINT)
            raise TimeoutError

    with pytest.raises(BrokenOff, match="SIGINT"):
        call(work)


def test_on_another_thread_signals_are_left_alone() -> None:
    former = signal.getsignal(signal.SIGINT)
    seen: list[object] = []
    thread = threading.Thread(target=lambda: seen.append(call(lambda: signal.getsignal(signal.SIGINT))))
    thread.start()
    thread.join()
    assert seen == [former]
