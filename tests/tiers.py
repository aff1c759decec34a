"""Divides the main suite into tiers: quick (`make test`), slow (`make test-slow`), seeds, repeats.

A test is slow if it has the `slow` mark or a `skipif` mark, or if its `seed` parameter is not among
its first two. Otherwise it is slow if its file is, unless it has the `quick` mark. A file is slow
if it is listed in `SLOW_PATHS` or `BROAD_FILES`, or imports one of `SLOW_HARNESSES`.

Of a `seed` parameter that counts from 0, those two tiers keep the first fifth, and at least
`KEPT_SEEDS`. `make chaos` runs the rest. Any other list of seeds is kept whole, so that is the
place for seeds that found a bug. `make chaos` also runs the cases with the `repeats` mark, whose
behaviour CI already tests with another release or size.
"""

import functools
import re
from collections import defaultdict
from pathlib import Path

TESTS = Path(__file__).parent
TIERS = ("quick", "slow", "seeds", "repeats")
QUICK_SEEDS = 2
KEPT_SEEDS = 8

# These start node processes or several shards, or need the git history or a system program.
SLOW_HARNESSES = (
    "tests.support.cluster",
    "tests.support.deployment",
    "tests.support.programs",
    "tests.support.released",
    "tests.support.shard_hosts",
    "tests.support.shard_processes",
    "tests.support.shards",
    "tests.support.spanning",
    "tocsin_node.verify.preload",
    "tocsin_node.verify.scratch",
)

# Folders and files that are too expensive for `make test`, or need more than Python.
SLOW_PATHS = (
    "api/test_bad_input.py",
    "api/test_failover.py",
    "api/test_standbys.py",
    "api/test_overload.py",
    "api/test_parked_sessions.py",
    "api/test_server.py",
    "apps/test_django_mistakes.py",
    "cli/test_dev.py",
    "cli/test_offboard.py",
    "cli/test_outside.py",
    "cli/test_rotation.py",
    "cli/test_up.py",
    "cli/test_without_node.py",
    "cli/test_worker_run.py",
    "client/test_fork.py",
    "cluster/",
    "docs/test_first_screen.py",
    "docs/test_site.py",
    "docs/test_tutorial.py",
    "features/test_storm.py",
    "inputs/test_properties.py",
    "leader/test_scaling.py",
    "leader/test_self_check.py",
    "leader/test_watchdog.py",
    "portability/",
    "properties/test_memory.py",
    "properties/test_needs.py",
    "properties/test_tzdata.py",
    "raft/storage/test_damage.py",
    "raft/storage/test_eviction.py",
    "raft/test_comparison.py",
    "raft/test_founding.py",
    "raft/test_gc_tuning.py",
    "raft/test_leadership.py",
    "raft/test_rejoin.py",
    "raft/test_rollback.py",
    "raft/test_snapshot.py",
    "raft/test_snapshot_damage.py",
    "raft_sim/test_membership.py",
    "release/",
    "runlogs/test_jobs.py",
    "schedule/test_oracle.py",
    "scheduler_sim/test_replay.py",
    "service/access/test_owners.py",
    "service/access/test_permissions.py",
    "service/access/test_shared_limits.py",
    "service/access/test_sign_in.py",
    "service/access/test_usage.py",
    "service/test_apply_jobs.py",
    "service/test_bulk.py",
    "service/test_calendars.py",
    "service/test_cluster.py",
    "service/test_export.py",
    "service/test_trigger_many.py",
    "service/test_trigger_stream.py",
    "service/test_tzdata.py",
    "shards/test_backup_settlement.py",
    "verify/test_drill.py",
    "web/test_ca_change.py",
    "web/test_log_repair.py",
    "web/test_log_transport.py",
    "web/test_logs.py",
    "web/test_reported_logs.py",
    "web/test_sessions.py",
    "web/test_sign_in.py",
    "web/test_stalls.py",
    "worker/test_logging.py",
    "worker/test_subprocesses.py",
    "workers/processes/test_like_cron.py",
    "workers/processes/test_worker_process.py",
    "workers/test_notify_delivery.py",
)

# Each test is quick, but the file takes over two seconds of CPU: tables of cases, combinations of
# features and long seeds. A test that is slow for no other reason gets the `broad` mark, which
# keeps it in `.ci/run`.
BROAD_FILES = (
    "api/test_paces.py",
    "api/test_probes.py",
    "api/test_worker_admission.py",
    "apps/test_deploys.py",
    "apps/test_fixed_dates.py",
    "apps/test_flask.py",
    "apps/test_job_sync.py",
    "apps/test_prune_owners.py",
    "apps/test_waiting_runs.py",
    "archive/test_archive_backlog.py",
    "archive/test_archive_damage.py",
    "archive/test_postponed.py",
    "cli/test_command_mistakes.py",
    "cli/test_credentials_refresh.py",
    "cli/test_help_and_errors.py",
    "cli/test_http_options.py",
    "cli/test_job_files.py",
    "cli/test_login.py",
    "cli/test_pause_causes.py",
    "cli/test_paused_edits.py",
    "cli/test_pauses.py",
    "cli/test_recovered_waits.py",
    "cli/test_repair.py",
    "cli/test_restore_jobs.py",
    "cli/test_scripts.py",
    "cli/test_skip_until.py",
    "cli/test_failed_runs.py",
    "cli/test_undone_work.py",
    "cli/test_warnings.py",
    "client/test_leaderless.py",
    "client/test_overload.py",
    "clock/test_histories.py",
    "clock/test_simulated.py",
    "core/test_bounds.py",
    "core/test_children_combined.py",
    "core/test_shares.py",
    "docs/test_mentions.py",
    "docs/test_output.py",
    "docs/test_python_reference.py",
    "features/test_after_periods.py",
    "features/test_archived_runs.py",
    "features/test_blocked_events.py",
    "features/test_deploy_warnings.py",
    "features/test_derived_keys.py",
    "features/test_derived_keys_recovery.py",
    "features/test_downstream.py",
    "features/test_failing_workers.py",
    "features/test_fan_out_combined.py",
    "features/test_fixed_delay.py",
    "features/test_forgetting.py",
    "features/test_job_rate.py",
    "features/test_keep_unfinished.py",
    "features/test_later.py",
    "features/test_losses.py",
    "features/test_needs.py",
    "features/test_per_key.py",
    "features/test_problems.py",
    "features/test_repair.py",
    "features/test_repair_backoffs.py",
    "features/test_repeated_runs.py",
    "features/test_tasks.py",
    "features/test_upstream.py",
    "features/test_trigger_priority.py",
    "imports/test_kubernetes.py",
    "imports/test_kubernetes_places.py",
    "inputs/test_commands.py",
    "inputs/test_edits.py",
    "inputs/test_variables.py",
    "leader/test_attempts.py",
    "leader/test_histories.py",
    "leader/test_job_rates.py",
    "leader/test_outcome_clocks.py",
    "leader/test_releases.py",
    "leader/test_two_signals.py",
    "product_sim/sharded/test_sharded_found.py",
    "product_sim/swarm/test_swarm_seeds.py",
    "product_sim/swarm/test_bad_deploys.py",
    "product_sim/test_found.py",
    "product_sim/test_turns_and_delays.py",
    "properties/test_storage.py",
    "raft/storage/test_reserve.py",
    "raft/storage/test_slow_disk.py",
    "raft/test_clock.py",
    "raft/test_transport.py",
    "scheduler_sim/test_crashing_tasks.py",
    "scheduler_sim/test_drains.py",
    "scheduler_sim/test_paces.py",
    "scheduler_sim/test_prefetch.py",
    "service/access/test_advice_on_waiting_runs.py",
    "service/access/test_bare_names.py",
    "service/access/test_earlier_runs.py",
    "service/access/test_guard.py",
    "service/access/test_handlers.py",
    "service/access/test_providers.py",
    "service/access/test_returning_grants.py",
    "service/test_clock.py",
    "service/test_large_answers.py",
    "shards/test_slot_sharing.py",
    "shards/test_transfer_histories.py",
    "verify/test_checker.py",
    "web/test_bad_bodies.py",
    "web/test_failed_work.py",
    "web/test_forms.py",
    "web/test_job_json.py",
    "web/test_log_relay.py",
    "web/test_log_settings.py",
    "web/test_log_uploads.py",
    "web/test_undone_list.py",
    "worker/test_guest.py",
    "worker/test_handlers.py",
    "worker/test_protocol.py",
    "worker/test_untold.py",
    "workers/test_http_oauth2.py",
    "workers/test_http_outcome.py",
    "workers/test_http_protocol.py",
    "workers/test_http_resources.py",
    "workers/test_http_services.py",
    "workers/test_http_urls.py",
    "workers/test_params.py",
    "workers/test_tls.py",
)


def divide(items):
    """Returns the tests by tier, in their given order."""
    tiers = {tier: [] for tier in TIERS}
    seeds = defaultdict(list)
    for item in items:
        slow = _is_late_seed(item, seeds[item.parent, item.name.partition("[")[0]]) or _is_slow(
            item
        )
        if not slow and is_broad(item.path) and not item.get_closest_marker("quick"):
            item.add_marker("broad")
            slow = True
        tier = "seeds" if _is_surplus_seed(item) else "slow" if slow else "quick"
        tiers["repeats" if item.get_closest_marker("repeats") else tier].append(item)
    return tiers


def is_wholly_slow(path):
    is_slow = is_broad(path) or _is_slow_file(path)
    return is_slow and "mark.quick" not in path.read_text(encoding="utf-8")


@functools.cache
def is_broad(path):
    return path.is_relative_to(TESTS) and path.relative_to(TESTS).as_posix() in BROAD_FILES


def _is_surplus_seed(item):
    for mark in item.iter_markers("parametrize"):
        if mark.args[:1] == ("seed",):
            seeds = list(mark.args[1])
            kept = max(KEPT_SEEDS, len(seeds) // 5)
            return seeds == list(range(len(seeds))) and item.callspec.params["seed"] in seeds[kept:]
    return False


def _is_late_seed(item, first_seeds):
    """Whether the test's seed comes after `first_seeds`, which this fills for each function."""
    parameters = item.callspec.params if hasattr(item, "callspec") else {}
    if "seed" not in parameters:
        return False
    if len(first_seeds) < QUICK_SEEDS and parameters["seed"] not in first_seeds:
        first_seeds.append(parameters["seed"])
    return parameters["seed"] not in first_seeds


def _is_slow(item):
    marks = {mark.name for mark in item.iter_markers()}
    return bool(marks & {"slow", "skipif"}) or ("quick" not in marks and _is_slow_file(item.path))


@functools.cache
def _is_slow_file(path):
    if path.is_relative_to(TESTS) and path.relative_to(TESTS).as_posix().startswith(SLOW_PATHS):
        return True
    source = path.read_text(encoding="utf-8")
    imported = set(re.findall(r"(?m)^ *(?:from|import) ([\w.]+)", source))
    for package, names in re.findall(r"(?m)^ *from ([\w.]+) import (\([^)]*|.*)", source):
        imported.update(f"{package}.{name}" for name in re.findall(r"\w+", names))
    return not imported.isdisjoint(SLOW_HARNESSES)
