#!/usr/bin/env bash
# The stages of `make chaos`, which sets the variables. Each test prints how to repeat a failing seed.
set -euo pipefail

python='.venv/bin/python -u -m'
pytest="$python pytest"
fleet="$python bench.fleet"
now=$(date +%s)
larger=(
  "TOCSIN_TEST_SEED=${TOCSIN_TEST_SEED:-$now}" "TOCSIN_FUZZ_SEED=${TOCSIN_FUZZ_SEED:-$now}"
  "TOCSIN_HISTORIES=${TOCSIN_HISTORIES:-20}" "TOCSIN_ZONES=${TOCSIN_ZONES:-600}"
  "TOCSIN_ORACLE_COMPARISONS=${TOCSIN_ORACLE_COMPARISONS:-400000}" "TOCSIN_FUZZ=${TOCSIN_FUZZ:-10}"
)
random=(
  tests/{properties,clock/test_histories.py,schedule,planning/test_backfill.py,api/test_bad_input.py}
  tests/{admission/test_admission,leader/test_dispatcher,leader/test_ticker,promises/test_workers}.py
  tests/{raft/test_transport,service/test_pages,shards/test_ties,worker/test_lease}.py
  tests/{cluster/test_storm,features/test_storm,interop/test_modules,workers/test_notify}.py
  tests/{cli/test_bulk_export,core/test_given,test_simple_yaml,workers/test_shell_idioms}.py
)
drills="--seeds ${SEEDS:-3} --at-once $((${JOBS:-2} ? ${JOBS:-2} : 1))"

stages=(
  --stage kills scripts/chaos_quick.sh
  --stage raft "$pytest tests/chaos/test_raft.py -k 'not damage' -s"
  --stage seeds 'make test-slow ARGS=--tier=seeds'
  --stage repeats 'make test-slow ARGS=--tier=repeats TIME_LIMIT=' # a day's backlog takes over ten minutes
  --stage mutation 'make mutation'
  --stage raft-sim "$python tests.raft_sim.chaos"
  --stage membership "$python tests.raft_sim.membership"
  --stage scheduler "$python tests.scheduler_sim"
  --stage standbys "$python tests.scheduler_sim.standbys"
  --stage product "$python tests.product_sim"
  --stage swarm 'make chaos SIM=swarm'
  --stage rules 'make chaos SIM=rules'
  --stage long "$python tests.product_sim.long --seeds 300"
  --stage sharded "$python tests.product_sim.sharded --seeds 500"
  --stage rollouts "$python tests.product_sim.rollouts --seeds 500"
  --stage restored "$python tests.product_sim.restored"
  --stage restored-shards "$python tests.product_sim.restored --shards"
  --stage shards "$python tests.shards.move_sim"
  --stage fuzz "$python tests.fuzz"
  --stage random "${larger[*]} $pytest ${random[*]} $SIDE_BY_SIDE --dist worksteal ${ARGS:-}"
  --stage commands "TOCSIN_COMMAND_REPEATS=20 $pytest tests/workers/processes/test_like_cron.py -q"
  --stage damage "$pytest tests/chaos/test_raft.py -k damage -s"
  --stage power "$pytest tests/chaos/test_power_loss.py -s"
  --stage upgrade "$pytest tests/chaos/test_held_shards.py -s"
  --stage shapes "$pytest tests/chaos/test_shapes.py -s"
  --stage fleet "$fleet overload && $fleet crowd && $fleet dead && $fleet haproxy"
  --stage failover "$pytest tests/chaos/test_failover.py -s"
  --stage signups "TOCSIN_TEST_SEED=${TOCSIN_TEST_SEED:-$now} $pytest tests/chaos/test_signups.py -s"
  --stage soak "$pytest tests/chaos/test_soak.py -s"
  --stage retention "$pytest tests/chaos/test_retention.py -s"
  --stage handover "make .tools/kubernetes/.installed && $pytest $LONG_HANDOVER"
  --stage drills "$python tocsin verify --all $drills --json build/chaos.json --html build/chaos.html"
)
exec .venv/bin/python -m scripts.stages --folder build/chaos --repeat 'make chaos STAGE=' "${stages[@]}" "$@"
