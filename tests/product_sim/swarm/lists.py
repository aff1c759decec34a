"""The oracle for parts that each run lists (parts.md).

Each attempt of a listing returns another list, which is recorded here by its fencing token. The
records of runs give only the order of events, and the token with which a run succeeded.
"""

import random
from dataclasses import dataclass, field
from unittest import mock

from tests.product_sim.definitions import LISTED_NAMES, LISTING
from tests.product_sim.model import ENDS
from tests.scheduler_sim.workers import HANDLERS
from tocsin.worker import Worker
from tocsin_node.core import snapshot

BAD_NAME = "ann@example.com"


@dataclass
class Parent:
    shown: object
    names: list | None = None  # the accepted list
    states: dict = field(default_factory=dict)  # of its children, by part
    keys: dict = field(default_factory=dict)  # that handlers got, by part
    success_tokens: dict = field(default_factory=dict)  # by part

    @property
    def wanted(self):
        return self.shown.origin.only or self.names


class Lists:
    def __init__(self, seed):
        self.parents = {}  # by name; a restore takes these back to the backup
        self._returned = {}  # by run and fencing token: a list, or None from a part
        self._rng = random.Random(f"lists {seed}")

    # From workers

    def in_workers(self, may_be_invalid, has_old_code=lambda worker, handler: False):
        """Gives each handler a listing function, which first behaves as the handler does."""
        add_handler = Worker.add_handler

        def add(worker, name, handler, **options):
            async def handle(context, payload):
                result = await handler(context, payload)
                self._returned[context.run, context.fencing_token] = None
                return result

            async def list_parts(ctx, payload):
                await handler(ctx, payload)
                names = self._draw(may_be_invalid(ctx), self._min_parts(ctx.run))
                self._returned[ctx.run, ctx.fencing_token] = names
                return names

            if name in HANDLERS and not has_old_code(worker.worker_id, name):
                add_handler(worker, name, handle, parts=list_parts, **options)
            else:
                add_handler(worker, name, handler, **options)

        return mock.patch.object(Worker, "add_handler", add)

    def _min_parts(self, listing):
        parent = self.parents.get(listing.partition("@")[0])
        return parent.shown.template.fan_out.min_parts if parent else 0

    def _draw(self, may_be_invalid, min_parts):
        rng = self._rng
        count = rng.choice((0, 1, 1, 2, 2, 3, 5))
        names = rng.sample(LISTED_NAMES, count if may_be_invalid else max(count, min_parts))
        if rng.random() < 0.2:
            names += names[:2]
        if may_be_invalid and rng.random() < 0.1:
            names.append(BAD_NAME)
        return names

    def called(self, context):
        run, part = context.run, context.part
        parent = self.parents.get(run.partition("@")[0])
        if parent is None or not part or context.fencing_token < parent.shown.create_index:
            return
        key = parent.keys.setdefault(part, context.idempotency_key)
        assert key == context.idempotency_key, f"{run} got a second idempotency key"
        last_token = parent.success_tokens.get(part, context.fencing_token)
        assert context.fencing_token <= last_token, f"{run} runs after its success"
        if part != LISTING:
            names = list(parent.wanted or ())
            assert part in names, f"{run} ran, but the list is {parent.wanted}"
            place = context.part_index, context.part_count
            assert place == (names.index(part), len(names)), f"{run} ran as {place} of {names}"

    # From the log

    def stored(self, shown):
        fan_out = shown.template.fan_out
        name, _, part = shown.name.partition("@")
        if fan_out is None or fan_out.names != (LISTING,):
            self.parents.pop(name, None)
        elif part:
            self._child_stored(self.parents[name], part, shown)
        else:
            self._parent_stored(shown)

    def _child_stored(self, parent, part, shown):
        if parent.states.get(part) == shown.state:
            return
        parent.states[part] = shown.state
        assert part not in parent.success_tokens, f"{shown.name} returns after its success"
        if part == LISTING:
            assert parent.wanted is None, f"{shown.name} lists, although its run has names"
        else:
            assert part in (parent.wanted or ()), f"{shown.name} is not in {parent.wanted}"
        attempt = shown.name, shown.last_token
        if shown.reason.startswith("parts-invalid"):
            assert BAD_NAME in self._returned[attempt], f"{shown.name} had a valid list"
        least = shown.template.fan_out.min_parts
        if shown.reason.startswith("parts-too-few"):
            assert len(set(self._returned[attempt])) < least, f"{shown.name} had enough names"
        if shown.state != "SUCCEEDED":
            return
        assert attempt in self._returned, f"{shown.name} succeeded, but its live attempt did not"
        if part == LISTING:
            names = self._returned[attempt]
            assert BAD_NAME not in names, f"{shown.name} succeeded with {names}"
            assert len(set(names)) >= least, f"{shown.name} needs {least} names, but has {names}"
            if parent.shown.cancel_requested or parent.shown.origin.key_state.name == "REPLACED":
                return
            parent.names = list(dict.fromkeys(names))
        parent.success_tokens[part] = shown.last_token

    def _parent_stored(self, shown):
        parent = self.parents.get(shown.name)
        if parent is None or parent.shown.create_index != shown.create_index:
            parent = self.parents[shown.name] = _replacing(parent, shown)
        before, parent.shown = parent.shown, shown
        if before.state == "LEASED" and shown.state in ENDS:
            _judge_end(parent)

    def recount(self, state):
        """A list counts as a payload until its run succeeds, is erased or is evicted."""
        for name in self.parents.keys() & state.runs.keys():
            shown = state.runs[name]
            is_dropped = shown.state == "SUCCEEDED" or shown.stage.extra.name.startswith("AGED")
            expected = [] if is_dropped else self.parents[name].names or []
            assert shown.origin.parts.split() == expected, f"{name} does not hold {expected}"
        used = state.usage.payloads.total
        counted = snapshot.restore(snapshot.snapshot(state)).usage.payloads.total
        assert used == counted, f"{used} bytes of payloads count, but {counted} are stored"


def _replacing(evicted, shown):
    """repair.md: a run that is created again has the old keys, and only the unfinished parts."""
    if evicted is None or not (shown.hand_retry_count and shown.origin.parts):
        return Parent(shown)
    names = [name for name in evicted.wanted if name not in evicted.success_tokens]
    return Parent(shown, names, keys=evicted.keys)


def _judge_end(parent):
    """Other checks require that the jobs below it start no earlier than this end."""
    shown, names = parent.shown, parent.wanted
    unfinished = [part for part, state in parent.states.items() if state not in ENDS]
    assert not unfinished, f"{shown.name} ended before {unfinished}"
    if names is None:
        assert shown.state != "SUCCEEDED", f"{shown.name} succeeded without a list"
        return
    lacking = [name for name in names if name not in parent.success_tokens]
    is_tolerated = len(lacking) <= shown.template.fan_out.tolerate and len(lacking) < len(names)
    if shown.state == "SUCCEEDED":
        assert not lacking or is_tolerated, f"{shown.name} succeeded without {lacking}"
        assert names or shown.reason == "no parts", f"{shown.name} hides that its list was empty"
    else:
        assert lacking, f"{shown.name} is {shown.state}, although all of {names} succeeded"
        assert shown.state == "CANCELLED" or not is_tolerated, f"{shown.name} tolerates {lacking}"
