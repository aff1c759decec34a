"""The jobs that a team keeps in its job files."""

from dataclasses import dataclass, replace

CUSTOMERS = ("acme", "globex", "initech", "stark")
FIXED_PARTS = CUSTOMERS[:3]
RENAMED = "-renamed"  # the suffix of a job that does another's work under a new name
OVERLAPS = ("queue_one", "queue_one", "queue_all", "skip", "skip", "cancel_running", "allow")
MISFIRES = ("latest", "latest", "all", "skip")


@dataclass(frozen=True)
class Spec:
    """One job of a file. Most fields are the file's keys."""

    name: str
    cron: str = ""
    overlap: str = "queue_one"
    misfire: str = "latest"
    latest_only: bool | None = None
    parts: str = ""  # "listed" or "fixed"
    tolerate: int = 0
    after: str = ""
    after_any: bool = False
    needs: str = ""
    needs_timeout_h: int = 0
    keep_runs: int = 0

    @property
    def team(self):
        return self.name.partition("/")[0]

    @property
    def upstream(self):
        return self.after or self.needs

    @property
    def wants_every_time(self):
        """Whether its own settings say that each scheduled time matters."""
        if self.latest_only is not None:
            return not self.latest_only
        return self.parts == "listed" or self.misfire == "all" or self.overlap == "queue_all"

    def document(self):
        keys = {
            "job": self.name,
            "handler": "each" if self.parts == "listed" else "work",
            "queue": self.team,
            "overlap": self.overlap,
            "attempt_timeout": "31d",
            "cron": self.cron,
            "misfire": self.cron and self.misfire,
            "parts": {"listed": {"listed": True}, "fixed": FIXED_PARTS}.get(self.parts),
            "tolerate": self.tolerate,
            "after": self.after + ":any" * self.after_any,
            "needs": self.needs,
            "needs_timeout": self.needs and f"{self.needs_timeout_h}h",
            "keep_runs": self.keep_runs,
        }
        document = {key: value for key, value in keys.items() if value}
        if self.latest_only is not None:
            document["latest_only"] = self.latest_only
        return document


def draw(rng, team, schedule, count):
    """Returns `count` kinds of job. A job follows the one that it depends on."""
    kinds = rng.sample((_single, _single, _billing, _billing, _pipeline, _pipeline, _timers), count)
    return [
        replace(spec, keep_runs=rng.choice((0, 0, 0, 1)))
        for number, kind in enumerate(kinds)
        for spec in kind(rng, f"{team}/{kind.__name__[1:]}{number}", schedule)
    ]


def with_other_policies(rng, spec):
    """An edit, which can change whether the job is latest-only."""
    spec = replace(spec, latest_only=rng.choice((None, None, None, True, False)))
    if spec.upstream or not spec.cron:
        return spec
    overlap, misfire = rng.choice(OVERLAPS), rng.choice(MISFIRES)
    if spec.latest_only is False:  # A policy that merges times would be refused.
        overlap = "queue_all" if overlap == "queue_one" else overlap
        misfire = "all" if misfire == "latest" else misfire
    return replace(spec, overlap=overlap, misfire=misfire)


def _single(rng, name, schedule):
    parts = rng.choice(("", "", "fixed"))
    spec = Spec(name, schedule.cron, parts=parts, tolerate=rng.choice((0, 1)) if parts else 0)
    return [with_other_policies(rng, spec)]


def _billing(rng, name, schedule):
    spec = Spec(name, schedule.cron, parts="listed", tolerate=rng.choice((0, 0, 1)))
    if rng.random() < 0.5:
        spec = replace(spec, overlap="queue_all", misfire="all")
    else:
        spec = with_other_policies(rng, spec)
    return [spec, *[_follower(rng, spec, schedule)] * (rng.random() < 0.7)]


def _pipeline(rng, name, schedule):
    (first,) = _single(rng, name, schedule)
    second = _follower(rng, first, schedule)
    if rng.random() < 0.3 and not second.after_any:
        return [first, second, Spec(f"{name}-mail", after=rng.choice((first, second)).name)]
    return [first, second]


def _follower(rng, upstream, schedule):
    name, parts = f"{upstream.name}-report", rng.choice(("", "", "", "listed"))
    if rng.random() < 0.6:
        after_any = rng.random() < 0.2
        return Spec(
            name, after=upstream.name, after_any=after_any, parts="" if after_any else parts
        )
    return Spec(
        name,
        schedule.cron,
        overlap="queue_all",
        misfire="all",
        parts=parts,
        needs=upstream.name,
        needs_timeout_h=rng.choice((2, 24, 31 * 24)),
    )


def _timers(rng, name, schedule):
    return [Spec(name, overlap="allow")]
