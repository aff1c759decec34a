"""What an operator does with shards, through the public client."""

import asyncio
import contextlib
import re

from tocsin.errors import FailedPrecondition

SHARDS_MAX = 3


class Operator:
    """Does one thing at a time. A refusal or an abort that nobody has caused is a violation."""

    def __init__(self, sim, client, rng, teams):
        self._sim = sim
        self._client = client
        self._rng = rng
        self._teams = teams
        self._shards = [0]
        self._port_offset = 0

    async def do_something(self):
        choices = [self.add] * (len(self._shards) < SHARDS_MAX)
        if len(self._shards) > 1:
            choices += [self.move] * 4 + [self.abort, self.balance, self.remove]
        await self._rng.choice(choices)()

    async def add(self):
        self._port_offset += 100
        try:
            shard = await self._client.add_shard(port_offset=self._port_offset)
        except FailedPrecondition as error:
            self._sim.note(f"operator: refused: {error.message}")
            # A member that has only just died still looks connected, but does not answer.
            is_down = re.search(r"needs every member|^node \w+ does not answer$", error.message)
            if self._sim.has_had_faults and is_down:
                return
            raise
        self._sim.note(f"operator: added shard {shard.id}")
        assert shard.state == "ACTIVE", f"shard {shard.id} was not added: {shard.error}"
        self._shards.append(shard.id)

    async def move(self, *, abort_after=None):
        if owners := await self._client.locate_namespaces(self._teams):
            team = self._rng.choice(sorted(owners))
            target = self._rng.choice([each for each in self._shards if each != owners[team]])
            await self.make([team], target, abort_after=abort_after)

    async def abort(self):
        await self.move(abort_after=self._rng.choice((0, 0.05, 0.3)) * self._rng.random())

    async def balance(self, *empty):
        """Returns whether all moves of the plan were made."""
        plan = await self._client.plan_balance(empty_shards=empty)
        self._sim.note(f"operator: balance, emptying {empty}: {len(plan)} moves")
        for move in plan:
            names = [name for name in move.namespaces if name not in move.ties]
            if not await self.make(names, move.target):
                return False
        return True

    async def remove(self):
        shard = self._rng.choice(self._shards[1:])
        for _ in range(1 + len(self._teams)):  # each team's first write may place it there
            if not await self.balance(shard):
                return
            with contextlib.suppress(FailedPrecondition):
                await self._client.remove_shard(shard)
                self._sim.note(f"operator: removed shard {shard}")
                self._shards.remove(shard)
                return
        await self._client.remove_shard(shard)

    async def make(self, teams, target, *, abort_after=None):
        """Returns whether the teams have moved."""
        self._sim.note(f"operator: move {teams} to {target}")
        try:
            move = await self._client.move_namespaces(teams, to=target)
        except FailedPrecondition as error:
            self._sim.note(f"operator: refused: {error.message}")
            if self._sim.may_refuse_move(error.message):
                return False
            raise
        # If a failover has lost the reply, the repeated request may find nothing left to move.
        if abort_after is not None and move.state == "RUNNING":
            await asyncio.sleep(abort_after)
            await self._client.abort_move(move.id)
        move = await self._client.wait_for_move(move)
        self._sim.note(f"operator: {move.namespaces} {move.state} {move.detail}")
        is_done = move.state == "DONE"
        is_asked = abort_after is not None and move.detail == "aborted by request"
        assert is_done or is_asked or self._sim.may_refuse_move(move.detail), f"aborted: {move}"
        owners = await self._client.locate_namespaces(move.namespaces)
        expected = move.target if is_done else move.source
        assert set(owners.values()) <= {expected}, f"after {move}, the owners are {owners}"
        return is_done
