"""Draws the sign-ups of a drill. The seed determines them all."""

import itertools
import random
from dataclasses import dataclass

SIGNUPS_PER_ACCOUNT = 20
KINDS = {"welcome": 2, "post": 4, "set": 3, "cancel": 1}  # with their weights


@dataclass(frozen=True)
class Size:
    """How large a drill is.

    Attributes:
        web_kills: for each database.
        relay_s: the period of the relay. None leaves the default.
    """

    signups: int
    outage_s: float
    web_kills: int
    leader_kills: int
    relay_s: int | None = None

    @property
    def accounts(self):
        return max(1, self.signups // SIGNUPS_PER_ACCOUNT)


def draw(seed, size):
    """Returns the sign-ups, as the bodies of their requests."""
    rng = random.Random(seed)
    doomed = set(rng.sample(range(size.signups), size.web_kills))
    signups = []
    for number in range(size.signups):
        account = rng.randint(1, size.accounts)
        names = (f"{number}.{index}" for index in itertools.count())
        block = _block(rng, size, account, names, depth=0)
        block["items"].insert(0, _step(next(names), "welcome"))
        signups.append(
            {
                "number": number,
                "account": account,
                "outside": next(names) if rng.random() < 0.1 else "",
                "block": block,
                "death": rng.choice(["any time", "after the commit"]) if number in doomed else "",
                "death_after_s": rng.expovariate(1 / 0.02),
            }
        )
    return signups


def kept_steps(block):
    """The names of the steps that no rollback undoes."""
    if block["rolls_back"]:
        return []
    nested = (kept_steps(item) if "items" in item else [item["name"]] for item in block["items"])
    return list(itertools.chain.from_iterable(nested))


def _block(rng, size, account, names, depth):
    items = []
    for _ in range(rng.choice([1, 1, 2])):
        if depth < 2 and rng.random() < 0.25:
            items.append(_block(rng, size, account, names, depth + 1))
        else:
            items.append(_random_step(rng, size, account, next(names)))
    return {"items": items, "rolls_back": rng.random() < (0.4 if depth else 0.15)}


def _random_step(rng, size, account, name):
    [kind] = rng.choices(list(KINDS), list(KINDS.values()))
    if kind == "welcome":
        return _step(name, kind)
    if kind == "post":
        return _step(name, kind, str(account))
    key = f"{rng.choice(['remind', 'expire'])}-{account}"
    # Many timers are changed before they are due, and many afterwards.
    ahead_s = 3 + rng.random() ** 2 * size.outage_s / 2
    return _step(name, kind, key, ahead_s if kind == "set" else 0)


def _step(name, kind, key="", ahead_s=0):
    return {"name": name, "kind": kind, "key": key, "ahead_s": ahead_s}
