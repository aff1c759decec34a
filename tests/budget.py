"""Divides the tests outside `make test` into those of `.ci/run` and those left to `.ci/run --all`.

`.ci/run` has 30 minutes on two cores. Beside `make check` and `make test`, it runs the "broad"
part (see tests/tiers.py) and the "essential" part, which is listed here. Every other test is in the
"rest", so none is left out of both.
"""

from pathlib import Path

TESTS = Path(__file__).parent
PARTS = ("broad", "essential", "rest")

# Each entry is a folder, a file, or a test function with all its cases.
FAULTS_ON_REAL_PROCESSES = (
    "archive/test_postponed_faults.py",
    "cluster/test_disk.py",
    "cluster/test_drain.py",
    "cluster/test_failed_entry.py",
    "cluster/test_founding.py",
    "cluster/test_kills.py",
    "cluster/test_membership.py",
    "cluster/test_restore.py",
    "cluster/test_rollback.py",
    "cluster/test_rolling_deploy.py",
    "cluster/test_snapshots.py",
    "cluster/test_survival.py",
    "promises/",
    "system/test_small_volume.py::test_a_node_that_has_run_out_starts_again",
)
UPGRADE = (
    "release/test_held_upgrade.py",
    "release/test_interface.py",
    "release/test_newer_fields.py",
    "release/test_rolling_upgrade.py::test_a_released_cluster_is_upgraded_node_by_node_under_load",
    "release/test_rolling_upgrade.py::test_only_a_backup_from_before_the_upgrade_leads_back",
    "release/test_same_state.py::test_combined_features_apply_as_in_the_newest_release",
    "release/test_same_state.py::test_every_entry_applies_as_in_the_release",
    "release/test_stopped_upgrade.py::test_killed_nodes_start_on_the_current_code_and_lose_nothing",
    "release/test_stored_data.py",
)
OUTSIDE_SYSTEMS = (
    "apps/test_django_tasks.py::test_the_backend_keeps_djangos_contract",
    "apps/test_django_tests.py::test_triggers_are_recorded_under_djangos_runner",
    "browser/test_actions.py::test_search_retry_and_cancel_runs",
    "browser/test_sign_in.py",
    "celery/test_celery.py",
    "containers/test_compose.py::test_the_manual_leads_from_a_clone_to_a_first_job",
    "docs/test_recipes.py",
    "hosts/test_three_machines.py",
    "interop/test_javascript.py::test_a_javascript_client_follows_the_leader_and_misses_no_run",
    "interop/test_javascript.py::test_a_javascript_worker_runs_jobs_through_a_failover_and_drains",
    "interop/test_javascript.py::test_the_manual_shows_the_code_that_is_tested",
    "interop/test_worker_failures.py::test_only_a_handler_that_saw_the_stop_and_gave_up_fails",
    "kubernetes/test_chart.py::test_each_pod_gets_only_its_own_keys",
    "kubernetes/test_chart.py::test_the_chart_agrees_with_the_plain_manifests",
    "kubernetes/test_chart.py::test_the_chart_installs_upgrades_and_rolls_back",
    "kubernetes/test_chart.py::test_the_chart_passes_lint_and_matches_the_schemas",
    "kubernetes/test_worker.py::test_the_next_worker_finds_what_a_killed_one_left",
    "system/test_deploy_files.py",
    "system/test_django.py::test_the_example_runs_and_is_redeployed",
    "system/test_outbox.py",
    "system/test_paging.py",
    "system/test_paging_rules.py",
    "system/test_postgres.py",
    "system/test_systemd_import.py",
    "worker/test_protocol.py",
    "workers/test_http_servers.py",
)
ESSENTIAL = (*FAULTS_ON_REAL_PROCESSES, *UPGRADE, *OUTSIDE_SYSTEMS)


def divide(items):
    """Returns the tests by part, in their given order."""
    parts = {part: [] for part in PARTS}
    for item in items:
        name = f"{_relative(item.path)}::{item.name.partition('[')[0]}::"
        is_essential = any(name.startswith(_prefix(entry)) for entry in ESSENTIAL)
        part = "essential" if is_essential else "rest"
        parts["broad" if item.get_closest_marker("broad") else part].append(item)
    return parts


def has_essential(path):
    return _relative(path).startswith(tuple(entry.partition("::")[0] for entry in ESSENTIAL))


def _prefix(entry):
    return entry if entry.endswith("/") else f"{entry}::"


def _relative(path):
    return (path.relative_to(TESTS) if path.is_relative_to(TESTS) else path).as_posix()
