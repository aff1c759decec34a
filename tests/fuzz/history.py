"""A history is a seed and a list of steps. Each step has its own seed, so any can be removed."""

import itertools
import random
from contextlib import contextmanager
from functools import cache
from typing import NamedTuple
from zlib import crc32

from tests.fuzz import access, ending, handlers, leader, moves, options, users
from tests.fuzz.checks import Checks
from tests.fuzz.shard import JOB_NAMES, NAMESPACES, Shard
from tests.release.mixed_history import HOSTS, START_MS, THEMES
from tests.support.bounds import BOUNDS, CORE, _users, lowered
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
    handlers: (0, 1, 4),
}
ACTIONS = {action.__name__: action for group in GROUPS for action in group.ACTIONS}
# Sequences that lead to states which single random steps seldom reach.
PHRASES = (
    "tick lead grant fail pause trigger lead grant",
    "trigger trigger drain wait wait lead",
    "trigger drain edit change_runs lead",
    "trigger drain define retry retry",
    "trigger lead wait wait drain retry",
    "apply_access subscribe_to_all subscribe_to_all apply_access subscribe_to_all",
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
# A swarm history takes each of these actions with this probability, and a few of the others.
COMMON = {"edit_options": 1, "serve": 0.9, "trigger": 0.9, "tick": 0.8, "lead": 0.5}
COMMON |= {"pause resume": 0.6, "toggle_grant": 0.15, "subscribe": 0.2, "cancel": 0.3, "retry": 0.3}
# A pause holds a started run, and a run with other options passes it. Every third swarm history
# ends by repeating this, because random steps seldom get there.
OVERTAKING = "cancel resume edit_options trigger serve pause edit_options trigger serve"
# Edits between these options give a job active runs with different rules for whose turn it is.
# Every tenth swarm history has just these, because a draw among all options seldom does.
TURN_OPTIONS = ["fan_out.count", "overlap=allow", "overlap=per_key"]


class History(NamedTuple):
    seed: int  # chooses the schema, the limits and the kinds of jobs
    steps: tuple[tuple[str, int], ...]  # an action and its seed
    is_swarm: bool = False

    def __str__(self):
        head = f"{'s' * self.is_swarm}{self.seed}"
        return ",".join([head, *(f"{name}:{seed}" for name, seed in self.steps)])

    @classmethod
    def parse(cls, text):
        (head,), *steps = (each.split(":") for each in text.split(","))
        seed, steps = int(head.lstrip("s")), tuple((name, int(own)) for name, own in steps)
        return cls(seed, steps, head.startswith("s")) if steps else swarm(seed)


def swarm(seed):
    """A history of a few actions on one or two jobs, which therefore meet in many orders."""
    rng = random.Random(f"steps {seed}")
    names = [name for key, share in COMMON.items() if rng.random() < share for name in key.split()]
    weights = [rng.choice((1, 2, 4)) * (1 + (name == "serve")) for name in names]
    for name in rng.sample(list(ACTIONS), rng.choice((0, 1, 2, 4, 8))):
        names.append(name)
        weights.append(rng.choice((0.3, 1, 3)))
    steps = ["edit_options", *rng.choices(names, weights, k=rng.choice((40, 80, 160)))]
    steps.insert(rng.randint(len(steps) // 4, len(steps)), "upgrade")
    if seed % 3 == 0:
        steps += OVERTAKING.split() * 10
    return History(seed, tuple((name, rng.randrange(10_000)) for name in steps), is_swarm=True)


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
    def __init__(self, seed, observer, *, schema=None, limits=None, is_swarm=False):
        self.rng = rng = random.Random(seed)
        self.observer, self.now_ms, self.driver = observer, START_MS, iter(())
        self.theme, self.restart_every = rng.choice(list(THEMES)), rng.choice((7, 20, 50))
        self.byte_limits = ByteLimits() if limits else leader.random_byte_limits(rng)
        self.id_reuse = 0 if limits else rng.choice((0, 0.05, 0.3))  # the share of requests
        self.limits = limits or leader.random_limits(rng)
        self.focus = rng.choice(("j0", "j1"))
        self.namespaces = NAMESPACES[: rng.choice((1, 1, 2, 3))]
        self.digests = itertools.count()
        self.checks, self.options = Checks(), options.draw(rng)
        self.handlers = {key: rng.choice(handlers.HANDLERS) for key in handlers.KEYS}
        self.jobs, self.keys, self.bursts = JOB_NAMES, ("", "", "k", *handlers.KEYS), (1, 1, 2, 6)
        self.slowness = 0.2  # the share of steps whose commands stay in flight
        if is_swarm:
            self._narrow(rng)
            if seed % 10 == 1:
                self.options = TURN_OPTIONS
            (drawn,) = rng.choices((c.SCHEMA, c.SCHEMA - 1, rng.choice(SCHEMAS)), (6, 3, 1))
            schema = schema or drawn
        self.home = Shard(self, schema or rng.choice((*SCHEMAS, *SCHEMAS[-2:], *SCHEMAS[-1:] * 3)))
        self.shards = {0: self.home}
        self.home.apply(*(c.JoinHost(host, ("default",), "", ()) for host in HOSTS[:2]))

    def _narrow(self, rng):
        self.focus, self.jobs = "j1", rng.choice((("j1",), ("j1",), ("j1", "j0"), ("j1", "j2")))
        self.namespaces = rng.sample(NAMESPACES[:2], rng.choice((1, 1, 1, 1, 2)))
        self.keys = rng.choice((("",), ("k",), self.keys))
        self.bursts = rng.choice(((1,), (1,), self.bursts))
        self.slowness, self.restart_every = rng.choice((0, 0, 0.2)), rng.choice((11, 40, 100))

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
        shard.is_slow = rng.random() < self.slowness and action not in moves.ACTIONS
        action(shard)
        shard.is_slow = False

    def compare_replicas(self):
        for shard in self.shards.values():
            shard.log.restart()


@contextmanager
def low_bounds(observer, bounds):
    with lowered(bounds) as crossed:
        yield
    observer.crossed.update(crossed)


@contextmanager
def uncounted(bounds):
    """Lowers bounds without counting their crossings, which is much faster."""
    places = [(*user, bounds[name]) for name in bounds for user in _users_of(name)]
    before = [(module, alias, getattr(module, alias)) for module, alias, _ in places]
    try:
        for place in places:
            setattr(*place)
        yield
    finally:
        for place in before:
            setattr(*place)


@cache
def _users_of(bound):
    return list(_users(*(CORE + bound).rsplit(".", 1)))


def play(history, observer, before_step=lambda number: None):
    """Raises if an entry does, a check fails, or the replicas differ."""
    # One low bound can hide another, so some histories leave more room in some of them.
    roomy = (0, 0.3, 0.5, 0.7)[history.seed % 4]
    bounds = {
        name: bound.low * (8 if crc32(f"{history.seed} {name}".encode()) % 101 < 101 * roomy else 1)
        for name, bound in BOUNDS.items()
    }
    with uncounted(bounds) if history.is_swarm else low_bounds(observer, bounds):
        cluster = Cluster(history.seed, observer, is_swarm=history.is_swarm)
        for number, step in enumerate(history.steps):
            before_step(number)
            cluster.take(*step)
        if history.is_swarm:
            for shard in cluster.shards.values():
                ending.finish(shard)
        cluster.compare_replicas()
