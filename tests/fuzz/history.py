"""A history is a seed and a list of steps. Each step has its own seed, so any can be removed."""

import random
from contextlib import contextmanager
from typing import NamedTuple

from tests.fuzz import access, leader, moves, repeating, users
from tests.fuzz.shard import NAMESPACES, Shard
from tests.release.mixed_history import HOSTS, START_MS, THEMES
from tests.support.bounds import BOUNDS, lowered
from tocsin_node.core import command as c
from tocsin_node.core.compat import FIRST_RELEASED_SCHEMA
from tocsin_node.core.model import ByteLimits
from tocsin_node.core.moving.home import shard_of

SCHEMAS = tuple(range(FIRST_RELEASED_SCHEMA, c.SCHEMA + 1))
# The groups of actions, each with the factors by which a history may scale its weights.
GROUPS = {
    users: (1,),
    leader: (1,),
    access: (0, 0, 1, 8),
    moves: (0, 0, 1, 3),
    repeating: (0, 1, 4),
}
ACTIONS = {action.__name__: action for group in GROUPS for action in group.ACTIONS}
# Sequences that lead to states which single random steps seldom reach.
PHRASES = (
    "tick lead grant fail pause trigger lead grant",
    "trigger trigger drain wait wait lead",
    "trigger drain edit change_runs lead",
    "trigger drain define retry retry",
    "trigger lead wait wait drain retry",
    "skip_times work repair lead lead",
    "skip_times work backfill lead",
    "tick lead drain repair lead drain repair",
    "tick backfill lead lead lead backfill lead lead",
    "tick lead tick lead tick lead overlap_on_hosts",
    "set_calendar set_calendar apply_file set_calendar lead",
    "delete clean_up work clean_up clean_up define",
    "move move move move subscribe_to_all exchange trigger drain tick drain exchange",
)
DISTURBANCES = "delete", "edit", "define", "change_runs", "cancel_backfill", "focus"


class History(NamedTuple):
    seed: int  # chooses the schema, the limits and the kinds of jobs
    steps: tuple[tuple[str, int], ...]  # an action and its seed

    def __str__(self):
        return ",".join([str(self.seed), *(f"{name}:{seed}" for name, seed in self.steps)])

    @classmethod
    def parse(cls, text):
        seed, *steps = (each.split(":") for each in text.split(","))
        return cls(int(seed[0]), tuple((name, int(own)) for name, own in steps))


def random_steps(rng, count):
    """Favours a random part of the actions, which reaches states that an even mix does not."""
    weights = [
        weight * factor * rng.choice((0.1, 1, 1, 1, 4))
        for group, factors in GROUPS.items()
        for factor in [rng.choice(factors)]
        for weight in group.ACTIONS.values()
    ]
    names, phrases = [], rng.sample(PHRASES, 3)
    while len(names) < count:
        if rng.random() < 0.08:
            names += [*rng.choice(phrases).split(), rng.choice(DISTURBANCES), "lead"]
        names += rng.choices(list(ACTIONS), weights)
        if rng.random() < 0.02:  # Repeating an action fills the records that it adds to.
            names += [rng.choice(list(ACTIONS))] * 5
    return tuple((name, rng.randrange(10_000)) for name in names)


class Cluster:
    def __init__(self, seed, observer, *, schema=None, limits=None):
        self.rng = rng = random.Random(seed)
        self.observer, self.now_ms, self.driver = observer, START_MS, iter(())
        self.theme, self.restart_every = rng.choice(list(THEMES)), rng.choice((7, 20, 50))
        self.byte_limits = ByteLimits() if limits else leader.random_byte_limits(rng)
        self.id_reuse = 0 if limits else rng.choice((0, 0.05, 0.3))  # the share of requests
        self.limits = limits or leader.random_limits(rng)
        self.focus = rng.choice(("j0", "j1"))
        self.namespaces = NAMESPACES[: rng.choice((1, 1, 2, 3))]
        self.home = Shard(self, schema or rng.choice((*SCHEMAS, *SCHEMAS[-2:], *SCHEMAS[-1:] * 3)))
        self.shards = {0: self.home}
        self.home.apply(*(c.JoinHost(host, ("default",), "", ()) for host in HOSTS[:2]))

    def owner(self, namespace):
        return self.shards[shard_of(self.home.state, namespace)]

    def take(self, name, seed):
        rng, action = self.rng, ACTIONS[name]
        rng.seed(seed)
        namespace, any_shard = rng.choice(self.namespaces[:1] + self.namespaces), rng.random()
        shard = self.owner(namespace)
        if any_shard < (0.5 if self.home.state.moves.unfinished() else 0.1):
            shard = list(self.shards.values())[seed % len(self.shards)]
        shard.namespaces = (namespace,)
        shard.is_slow = rng.random() < 0.2 and action not in moves.ACTIONS
        action(shard)
        shard.is_slow = False

    def compare_replicas(self):
        for shard in self.shards.values():
            shard.log.restart()


@contextmanager
def low_bounds(observer, bounds=BOUNDS):
    with lowered(bounds) as crossed:
        yield
    observer.crossed.update(crossed)


def play(history, observer, before_step=lambda number: None):
    """Raises if an entry does, or if the replicas differ."""
    # One low bound can hide another, so some histories leave more room in some of them.
    roomy = (0, 0.3, 0.5, 0.7)[history.seed % 4]
    bounds = {
        name: bound.low * (8 if random.Random(f"{history.seed} {name}").random() < roomy else 1)
        for name, bound in BOUNDS.items()
    }
    with low_bounds(observer, bounds):
        cluster = Cluster(history.seed, observer)
        for number, step in enumerate(history.steps):
            before_step(number)
            cluster.take(*step)
        cluster.compare_replicas()
