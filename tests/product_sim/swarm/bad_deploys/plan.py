"""What one seed draws. Both of its plays get the same plan."""

import json
import random
from datetime import UTC, datetime, timedelta

from tests.product_sim.swarm.bad_deploys import edits
from tests.product_sim.swarm.bad_deploys.edits import AFTER, CRON, DELAY, EVENTS, HOURLY, TIMERS

TEAM, OTHER_TEAM = "alpha", "bravo"
JOB, FOLLOWER = f"{TEAM}/main", f"{TEAM}/report"
RENAMED, STAGE = f"{TEAM}/renamed", "staging"
MIDNIGHT = datetime(2027, 1, 1, tzinfo=UTC)
LAST_HOUR = 6  # of every schedule
FATES = ("succeed", "fail", "retry", "snooze", "linger")
# The steps before which the leader may change, or the team move to another shard.
STEPS = ("deploy", "stop", "go back", "reconcile", "resume", "repair")


def at(hours):
    return MIDNIGHT + timedelta(hours=hours)


class Plan:
    """Odd seeds take the edits in turn, and one seed in eight takes the removals.

    Attributes:
        good, bad: the keys of the job that is edited.
        stop_hour, back_hour: when the team stops, and when it goes back.
        upgrades: the cluster reaches the newest schema only after the stop.
        is_synced: the team deploys an application, and not job files.
        insists: it repeats a refused bad deploy with the option that the error names.
    """

    def __init__(self, seed):
        self.seed = seed
        rng = self._rng = random.Random(f"bad deploy {seed}")
        turn = edits.EDITS[seed // 2 % len(edits.EDITS)]
        self.edit = turn if seed % 2 else rng.choice(edits.DECIDING)
        if seed % 8 == 6:
            self.edit = edits.REMOVALS[seed // 8 % len(edits.REMOVALS)]
        self.removes = self.edit.undo in (edits.Undo.GAP, edits.Undo.FINISH)
        self.start = rng.choice(self.edit.starts)
        self.upgrades = rng.random() < 0.12 and not self.removes
        self.good = _without_none(self._options() | self.edit.good)
        self.bad = _without_none(self.good | self.edit.bad)
        self.follower = self._follower()
        self.stop_hour = rng.choice((1.6, 2.1, 2.1, 2.6, 3.1))
        self.back_hour = self.stop_hour + rng.choice((0.1, 1, 1, 2))
        self.excluded_hours = rng.choice(((2,), (3,), (2, 3), (2, 4), (23, 2, 3, 4)))
        self.backfills = self.start == CRON and "needs" not in self.good | self.bad
        self.backfills &= "max_runs" not in self.good and rng.random() < 0.25 and not self.removes
        self.limits = {"runs_per_job": rng.choice((1, 2, 100, 100))}
        self.limits["finished_runs"] = rng.choice((12, 1_000, 1_000))
        self.disturbances = {step: rng.choice(("fail over", "move", *[""] * 8)) for step in STEPS}
        self._fate_weights = (6, 2, *rng.choices((0, 1, 3), k=2), 0.5)
        self.triggers = {period: self._triggers(period) for period in ("good", "bad", "stop")}
        self._draw_deploys(random.Random(f"deploys {seed}"))

    def _draw_deploys(self, rng):
        self.is_synced = self.edit.field == edits.STAGING or rng.random() < 0.5
        self.is_synced &= self.start != EVENTS and self.edit.field != "content_type"
        self.insists = rng.random() < 0.8
        if self.start == TIMERS and rng.random() < (0.25 if self.removes else 0.1):
            period = rng.choice(("good", "bad"))
            for number in range(rng.randint(110, 130)):
                label, delay = f"crowd{number}", "5h" if number > 5 else "1h"
                options = {"request_id": label, "delay": delay, "args": {"order": label}}
                self.triggers[period].append(options)

    def fate(self, *work):
        """What the handler does with a piece of work before the stop."""
        return random.Random(repr((self.seed, work))).choices(FATES, self._fate_weights)[0]

    def bad_files(self):
        field = self.edit.field
        if field == edits.STAGING:
            return [document(f"{STAGE}/main", {})]
        if field == edits.REMOVAL:
            return [each for each in self.files(self.bad) if each["job"] not in (JOB, FOLLOWER)]
        if field == edits.RENAME:
            return json.loads(json.dumps(self.files(self.bad)).replace("main", "renamed"))
        return self.files(self.bad)

    def files(self, keys):
        """The documents of the team's job files."""
        documents = [document(JOB, keys)]
        if self.removes:
            documents.append(document(f"{TEAM}/idle", {}))
        for name in "load", "spare":
            is_used = name in repr((self.good, self.bad))
            upstream = {"cron": HOURLY, "overlap": "queue_all", "max_attempts": 1}
            documents += [document(f"{TEAM}/{name}", upstream)] * is_used
        if self.follower:
            documents.append(document(FOLLOWER, self.follower))
        return documents

    def _options(self):
        rng = self._rng
        if self.start == EVENTS:
            return {"notify_on": ["dead_letter"], "notify_job": ["load"]}
        keys = edits.args() | {"overlap": rng.choice(("allow", "queue_all", "queue_one"))}
        keys |= {CRON: {"cron": HOURLY}, AFTER: {"after": "load"}}.get(self.start, {})
        if self.start == DELAY:
            return edits.args() | {"fixed_delay": "70m"}
        if self.upgrades:
            keys["overlap"] = "queue_all"
        else:
            keys["latest_only"] = False
        edited = self.edit.good | self.edit.bad
        if keys["overlap"] == "queue_one" and not {"cron", "every"}.isdisjoint({*keys, *edited}):
            del keys["overlap"]  # It would contradict `latest_only`.
        if "start_deadline" not in edited:
            keys |= rng.choice(({}, {}, edits.PARTS, edits.LISTS))
        if "needs" in edited:
            keys["overlap"] = rng.choice(("allow", "queue_all"))
        elif "fixed_delay" in edited:
            keys.pop("overlap", None)
        elif self.start == TIMERS and not {"parts", "cron", "after"} & {*keys, *edited}:
            keys["overlap"] = rng.choice((keys["overlap"], "per_key"))
        keys |= rng.choice(({}, edits.tier("paid"), edits.day("today")))
        if self.start == CRON and "exclude" not in self.edit.bad and rng.random() < 0.15:
            keys["exclude"] = edits.OFF
        return keys | {"retry_initial": "2h", "retry_max": "2h"}

    def _follower(self):
        if self.start in (EVENTS, DELAY) or "fixed_delay" in self.bad:
            return None
        links = [None, {"after": "main"}, {"after": "main:any"}]
        if self.start == CRON and self.edit.field not in ("schedules", "max_runs"):
            links.append({"cron": HOURLY, "needs": "main", "needs_timeout": "20d"})
        link = self._rng.choice(links)
        return link and link | {"overlap": "allow"}

    def _triggers(self, period):
        """The arguments of `Client.trigger`."""
        rng, triggers = self._rng, []
        most = {TIMERS: 4, EVENTS: 0}.get(self.start, 2)
        for number in range(rng.randint(most // 2, most)):
            label = f"{period}{number}"
            options = {"request_id": label, "delay": rng.choice((None, None, "1h", "5h"))}
            options |= rng.choice(({}, {"key": label}))
            options |= rng.choice(({}, {}, {"args": {"order": label}}, {"args": {"rate": 100}}))
            if "tier" in self.good.get("params", ()):
                options |= rng.choice(({}, {}, {"params": {"tier": rng.choice(("all", "paid"))}}))
            triggers.append(options)
        return triggers


def document(name, keys):
    team = name.partition("/")[0]
    keys = {"job": name, "handler": "work", "queue": team, "attempt_timeout": "31d"} | keys
    if keys.get("parts") == edits.LISTED:
        keys["handler"] += "-each"
    if "cron" in keys:
        keys["end"] = f"{at(LAST_HOUR + 0.2):%FT%TZ}"
    return keys


def _without_none(keys):
    return {key: value for key, value in keys.items() if value is not None}
