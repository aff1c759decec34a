"""The names of the previous release that this one removes. The changelog has a step for each."""

# Options, Python parameters and proto fields.
WITHDRAWN = {"--keep-paused-times", "keep_paused_times"}


def without_withdrawn(interface):
    """A recorded interface without the options and parameters that were withdrawn."""
    kept = {
        name: dict(facts) for name, facts in interface.items() if name.split()[-1] not in WITHDRAWN
    }
    for facts in kept.values():
        if "parameters" in facts:
            facts["parameters"] = [each for each in facts["parameters"] if each[0] not in WITHDRAWN]
    return kept
