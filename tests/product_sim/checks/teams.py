"""access.md: a team sees nothing of another team's jobs.

The other checks accept a change only from a user who has a role for it.
"""

from tests.product_sim import site
from tests.product_sim.checks.check import Check
from tests.product_sim.definitions import upstream_of


class Privacy(Check):
    def answered(self, request):
        user = request.user
        if user.name == "admin" or request.error:
            return
        # pipelines.md: whoever can view a job sees the times that it waits for.
        own = (life for life in self.history.lives if user.may_use(life.name))
        linked = {name for life in own for job in life.definitions for name in upstream_of(job)}
        reply, asked = repr(request.reply), repr({**vars(request), "reply": None})
        for name in site.JOBS:
            if not user.may_use(name) and name not in linked and name not in asked:
                at = reply.find(name)
                assert at < 0, (
                    f"{request.method} shows {user.name} {reply[max(0, at - 200) : at + 99]}"
                )
