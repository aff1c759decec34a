"""The pace of deliveries to a receiver, on a clock that moves only while a delivery waits."""

from datetime import timedelta
from types import SimpleNamespace

import pytest

from tocsin import AttemptFailed
from tocsin.workers._pacing import WAIT_S_MAX, Pacer


class World:
    def __init__(self):
        self.now = 1_000.0
        self.pacer = Pacer(lambda: self.now)
        self.pacer._changed.wait = self.sleep

    def sleep(self, seconds):
        self.now += seconds

    def turn(self, key="hook", attempt=1, **options):
        context = SimpleNamespace(
            attempt=attempt, max_attempts=3, remaining=lambda: 300.0, check=lambda: None
        )
        return self.pacer.turn(context, key, **options)

    def send(self, *arguments, **options):
        with self.turn(*arguments, **options):
            return self.now

    def refuse(self, seconds=None):
        retry_after = seconds and timedelta(seconds=seconds)
        with pytest.raises(AttemptFailed, match="no"), self.turn():
            raise AttemptFailed("no", kind="http-429", retry_after=retry_after)


@pytest.fixture
def world():
    return World()


def test_a_receiver_without_a_limit_gets_deliveries_together(world):
    with world.turn(), world.turn():
        assert world.send() == 1_000


def test_refusals_of_one_burst_lead_to_one_delivery_a_second(world):
    with pytest.raises(AttemptFailed), world.turn(), world.turn(), world.turn():
        raise AttemptFailed(kind="http-429")
    assert [world.send() for _ in range(19)] == list(range(1_001, 1_020))


def test_the_gap_grows_with_refusals_and_ends_with_successes(world):
    for _ in range(3):
        world.refuse()
    assert -world.send() + world.send() == 4
    for _ in range(200):
        world.send()
    assert world.send() == world.send()


def test_a_known_rate_applies_from_the_start(world):
    assert [world.send(gap_s=2) for _ in range(50)] == list(range(1_000, 1_100, 2))


def test_retry_after_holds_back_only_that_receiver(world):
    world.refuse(10)
    assert (world.send("other"), world.send()) == (1_000, 1_010)


def test_a_long_wait_postpones_each_delivery_to_its_own_time(world):
    world.refuse(100)
    waits = []
    for _ in range(3):
        with pytest.raises(AttemptFailed) as caught:
            world.send()
        waits.append(caught.value.retry_after.total_seconds())
    assert waits == [101, 102, 103]
    assert world.send(attempt=3) == 1_100, "the last attempt waits"


def test_a_long_queue_frees_its_slots(world):
    world.refuse()
    receiver = world.pacer._receivers["hook"]
    receiver.waiting = 1  # another delivery
    for _ in range(int(WAIT_S_MAX)):
        world.send(gap_s=1)
    world.sleep(0.5)
    with pytest.raises(AttemptFailed, match="postponed"):
        world.send()
    assert world.send(attempt=3), "the last attempt waits"


def test_idle_receivers_are_forgotten(world):
    world.refuse()
    world.sleep(3_600)
    world.send("other")
    assert list(world.pacer._receivers) == ["other"]
