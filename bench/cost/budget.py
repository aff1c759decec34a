"""Compares counts with their budgets, and explains the difference."""

from collections.abc import Iterator, Mapping

from bench.cost.counting import Counts

GROWTH_MAX = 1.02
SCALING_MAX = 1.2  # calls per run with four times the teams
LISTED_SHARE_MIN = 0.001  # a budget sums up the functions with a smaller share
OTHERS = "(other functions)"
FUNCTIONS_SHOWN = 15


def condensed(counts: Counts) -> Counts:
    """The counts in the form of a budget, which lists only the functions that matter."""
    budget: Counts = {}
    for unit, functions in counts.items():
        total = sum(functions.values())
        least = total * LISTED_SHARE_MIN
        listed = {name: round(count, 2) for name, count in functions.items() if count >= least}
        budget[unit] = listed | {OTHERS: round(total - sum(listed.values()), 2)}
    return budget


def excesses(counts: Mapping[str, Counts], budgets: Mapping[str, Counts]) -> Iterator[str]:
    """Yields a message for each limit that is exceeded. Both arguments are by shape."""
    for shape, units in counts.items():
        for unit, functions in units.items():
            budget = budgets[shape][unit]
            if ratio(functions, budget) > GROWTH_MAX:
                yield _excess(f"{shape}: {unit} per run", functions, "the budget", budget)
    if "hour" in counts and "hour-x4" in counts:
        few = counts["hour"]["calls"]
        many = counts["hour-x4"]["calls"]
        if ratio(many, few) > SCALING_MAX:
            yield _excess("hour-x4: calls per run", many, "those of hour", few)


def ratio(functions: Mapping[str, float], base: Mapping[str, float]) -> float:
    return sum(functions.values()) / sum(base.values())


def largest(functions: Mapping[str, float], limit: int) -> str:
    names = sorted(functions, key=lambda name: (-functions[name], name))[:limit]
    return "\n".join(f"{functions[name]:12,.2f}  {name}" for name in names)


def _excess(
    subject: str, functions: Mapping[str, float], base_name: str, base: Mapping[str, float]
) -> str:
    # A smaller difference may be a function that the budget does not list.
    least = sum(base.values()) * LISTED_SHARE_MIN
    changes = {name: count - base.get(name, 0) for name, count in functions.items()}
    grown = {name: change for name, change in changes.items() if change >= least}
    return (
        f"{subject} are {ratio(functions, base) - 1:.1%} over {base_name}. These grew most:\n"
        + largest(grown, FUNCTIONS_SHOWN)
    )
