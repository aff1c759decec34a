"""The name of a run's Kubernetes Job, by which each attempt finds the Job of an earlier one."""

from dataclasses import replace

from tocsin.testing import run_handler
from tocsin.workers.kubernetes._manifest import RUN_LABEL, build_job

TEMPLATE = {"spec": {"containers": [{"name": "main", "image": "report:1"}]}}
DERIVED = f"shop/pay/work-{'0f' * 16}"


def names(run, key, token=1):
    """The name of a Job, and the label by which it is found."""

    def build(ctx):
        attempt = replace(ctx, idempotency_key=key, fencing_token=token)
        metadata = build_job(attempt, TEMPLATE, "tocsin-job", 60)["metadata"]
        return [metadata["name"], metadata["labels"][RUN_LABEL]]

    return run_handler(build, run=run).result


def test_two_runs_with_one_key_have_a_job_each():
    first = names("shop/pay/manual-a", DERIVED)
    assert first == names("shop/pay/manual-a", DERIVED, token=2)
    assert not set(first) & set(names("shop/pay/manual-b", DERIVED))


def test_a_job_from_before_an_upgrade_is_still_found():
    """The ID is the one that released workers compute."""
    run_id = "52cb185163ef7673fe748fe5"
    assert names("shop/pay/manual-a", "shop/pay/manual-a#7") == [f"shop-pay-{run_id}", run_id]
