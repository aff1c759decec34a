"""The twin with lowered internal bounds. It does the same work, or explicitly refuses some."""

from tests.product_sim.swarm.twins import Variation
from tests.support import bounds

# Onboarding needs more access records, and a full outbox drops events by design (bounds.md).
KEPT = ("rules.auth.", "rules.events.notifications.")
REFUSALS = ("QUOTA_EXCEEDED", "UNKNOWN_TIMES")


class LowBounds(Variation):
    def patches(self):
        """Lowers only some, since a refusal at one bound can hide a fault at another."""
        names = [name for name in bounds.BOUNDS if not name.startswith(KEPT)]
        chosen = [name for name in names if self.rng.random() < 0.7]
        return bounds.lowered(chosen if self.is_varied else ())

    def may_refuse(self, reason):
        return self.is_varied and reason.startswith(REFUSALS)
