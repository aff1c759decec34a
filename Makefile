# Run `make` to list the targets. Needs Python 3.15 or later with venv and pip.

PYTHON ?= python3.15
BIN := .venv/bin
# Tests spend part of their time waiting, so one more file than there are cores runs at once, up to 8.
# JOBS=4 sets the number, and JOBS=0 runs them one by one.
PROCESSES = $(or $(JOBS),$(shell cores=$$(nproc); echo $$((cores < 8 ? cores + 1 : 8))))
SIDE_BY_SIDE = -n $(PROCESSES) --dist loadfile --no-loadscope-reorder
# A test that hangs fails with its name and its threads' stacks. The long tests of `make chaos` have no limit.
TIME_LIMIT := -o faulthandler_timeout=600 -o faulthandler_exit_on_timeout=true --max-worker-restart=0
# The main suite is every folder that has no target of its own. tests/tiers.py divides it.
MAIN_SUITE := tests $(addprefix --ignore=tests/,browser celery chaos containers hosts kubernetes mutation openapi system)
# It follows five minutes of a real schedule, so `make chaos` runs it.
LONG_HANDOVER := tests/kubernetes/test_handover.py::test_100_cron_jobs_are_handed_over_and_back
JAVASCRIPT_API := client/javascript/src/api.json
# For `make cost`, whose counts include the standard library, and for the container tests.
PINNED_PYTHON := 3.15.1
CONDA_CREATE := micromamba create --yes --quiet --override-channels --channel conda-forge
PIP_RESOLVE := -m pip install --quiet --disable-pip-version-check
PIP_INSTALL := $(PIP_RESOLVE) --no-deps
# A node needs only part of .venv. If all of it is installed, all of it is kept up to date.
RUNTIME := $(or $(wildcard .venv/.installed),.venv/.runtime)
DIST := dist

.DEFAULT_GOAL := help
.PHONY: help venv demo up dist test test-slow test-celery test-oldest-django test-system test-prometheus3 test-kubernetes test-containers test-hosts test-openapi test-browser mutation check check-format check-lint check-imports check-types check-stubs check-oldest \
        check-javascript docs pictures docs-site check-docs proto cost bench bench-everyday bench-peers chaos chaos-quick clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / {printf "  make %-21s %s\n", $$1, $$2} \
	  /^## / {split($$0, part, /^## |: /); printf "  make chaos %-15s %s\n", part[2], part[3]}' $(MAKEFILE_LIST)

venv: .venv/.installed ## install Tocsin and its tools, exactly as locked, into .venv

demo: $(RUNTIME) ## run jobs on three nodes, kill the leader and freeze a worker; takes about a minute
	$(BIN)/tocsin demo

up: $(RUNTIME) ## start all nodes of cluster.yaml on this machine; Ctrl-C stops them
	$(BIN)/tocsin up -c cluster.yaml

# A packaged chart is a tar file, so this needs no Helm.
dist: $(RUNTIME) ## build the wheel, the source archive, the Helm chart and the npm package into dist/
	$(BIN)/python -m hatchling build --directory '$(DIST)'
	tar -czf '$(DIST)'/tocsin-$$(sed -n 's/^version: //p' deploy/helm/tocsin/Chart.yaml).tgz --exclude=__pycache__ \
	  -C deploy/helm $(addprefix tocsin/,Chart.yaml values.yaml values.schema.json files templates)
	scripts/pack_javascript.sh '$(DIST)'

test: .venv/.installed ## run the quick tests of every package; ARGS='-k lease' passes options to pytest
	$(BIN)/python -m pytest $(MAIN_SUITE) --tier=quick $(SIDE_BY_SIDE) $(TIME_LIMIT) $(ARGS)

test-slow: .venv/.installed .tools/celery/.installed .tools/grpcio-tools/.installed .tools/interop/.installed .tools/zensical/.installed ## run the rest of the main suite: real processes, old releases, more cases and seeds
	$(BIN)/python -m pytest $(MAIN_SUITE) --tier=slow $(SIDE_BY_SIDE) $(TIME_LIMIT) $(ARGS)

test-celery: .venv/.installed .tools/celery/.installed ## test the import from Celery beat, on the older libraries that Celery requires
	PYTHONPATH=$(CURDIR)/.tools/celery $(BIN)/python -m pytest tests/celery $(TIME_LIMIT) $(ARGS)

# The other suites run the same files on the newest Django. Its tasks need 6.0.
DJANGO_TESTS := $(filter-out %tasks.py,$(wildcard tests/*/test_django*.py)) tests/system/test_signups.py
test-oldest-django: .venv/.installed .tools/oldest-django/.installed ## run the tests of Django on its oldest supported version; needs PostgreSQL and PgBouncer
	PYTHONPATH=$(CURDIR)/.tools/oldest-django $(BIN)/python -m pytest $(DJANGO_TESTS) $(SIDE_BY_SIDE) $(TIME_LIMIT) $(ARGS)

test-hosts: .venv/.installed ## test the wheel on hosts that are network namespaces; needs root and the packages in .ci/packages
	rm -rf build/hosts .tools/hosts
	$(BIN)/python -m hatchling build --target wheel --directory build/hosts
	$(PYTHON) -m venv --without-pip .tools/hosts
	$(BIN)/python -m pip --python .tools/hosts/bin/python install --quiet --disable-pip-version-check \
	  --constraint requirements.lock "$$(echo build/hosts/*.whl)[node]"
	$(BIN)/python -m pytest tests/hosts $(TIME_LIMIT) $(ARGS)

test-openapi: .venv/.installed .tools/schemathesis/.installed ## fuzz the HTTP API; SEED=2 EXAMPLES=100 for more
	$(BIN)/python -m pytest tests/openapi $(ARGS)

test-browser: .tools/browser/.installed ## test the dashboard in a browser; needs chromium and npm
	PYTHONPATH=$(CURDIR)/.tools/browser/python $(BIN)/python -m pytest tests/browser $(TIME_LIMIT) $(ARGS)

test-system: .venv/.installed ## run the tests that need root, the packages in .ci/packages or the whole machine
	$(BIN)/python -m pytest tests/system $(TIME_LIMIT) $(ARGS)

test-prometheus3: .venv/.installed .tools/prometheus3/.installed ## test the paging rules and routes on Prometheus 3; needs Debian
	PATH="$(CURDIR)/.tools/prometheus3/usr/bin:$$PATH" $(BIN)/python -m pytest tests/system/test_pag*.py $(TIME_LIMIT) $(ARGS)

test-kubernetes: .venv/.installed .tools/kubernetes/.installed ## test the Kubernetes worker on a real control plane; needs micromamba
	$(BIN)/python -m pytest tests/kubernetes --deselect $(LONG_HANDOVER) $(TIME_LIMIT) $(ARGS)

test-containers: .venv/.installed .tools/compose/.installed .tools/containers/.installed .tools/kubernetes/.installed ## build the image and run the Compose file and the chart's pods on podman; needs root, micromamba and the packages in .ci/packages
	$(BIN)/python -m pytest tests/containers $(TIME_LIMIT) $(ARGS)

mutation: .venv/.installed ## plant bugs in the source, one at a time, and check that tests catch each; takes about 40 minutes
	$(BIN)/python -m pytest tests/mutation $(SIDE_BY_SIDE) --dist worksteal $(ARGS)

check: check-format check-lint check-imports check-types check-stubs check-oldest check-docs ## format, lint, types, stubs, docs

docs: .venv/.installed ## regenerate the reference pages
	$(BIN)/python scripts/generate_reference.py docs/reference

pictures: .tools/browser/.installed ## take the manual's picture of the dashboard; ARGS='--pages DIR' saves every page instead
	PYTHONPATH=$(CURDIR)/.tools/browser/python $(BIN)/python -m scripts.dashboard_pictures $(ARGS)

docs-site: .tools/zensical/.installed ## build the manual into build/docs/site; fails on a broken link
	.tools/zensical/bin/python scripts/site/stage.py .
	.tools/zensical/bin/zensical build --strict --config-file build/docs/zensical.toml
	@echo 'To read it: python3 -m http.server --bind 127.0.0.1 --directory build/docs/site'

check-docs: .venv/.installed
	$(BIN)/python scripts/generate_reference.py docs/reference --check

check-format: .venv/.installed
	$(BIN)/ruff format --check .

check-lint: .venv/.installed
	$(BIN)/ruff check .

check-imports: .venv/.installed
	$(BIN)/lint-imports --no-cache

check-types: .venv/.installed
	$(BIN)/mypy
	MYPYPATH=examples $(BIN)/mypy examples

# Not part of `check`, which needs no Node.js.
check-javascript: .tools/interop/.installed .tools/biome/.installed ## format, lint and types of the JavaScript worker; ARGS=--write fixes; needs npm
	cd client/javascript && '$(CURDIR)'/.tools/biome/node_modules/.bin/biome check --error-on-warnings $(ARGS)
	rm -rf build/proto-types
	.tools/interop/node_modules/.bin/proto-loader-gen-types --keepCase --longs=String --enums=String --defaults --oneofs \
	  -I proto --grpcLib=@grpc/grpc-js --outDir=build/proto-types tocsin/v1/worker.proto
	.tools/biome/node_modules/.bin/tsc --project client/javascript

# Fails if the committed stubs differ from those generated from proto/.
check-stubs: .venv/.installed .tools/grpcio-tools/.installed .tools/mypy-protobuf/.installed
	rm -rf build/stubs
	scripts/generate_stubs.sh build/stubs
	@diff -r -x __pycache__ -x __init__.py build/stubs/tocsin/v1 client/tocsin/v1 \
	  && $(BIN)/python scripts/generate_javascript_api.py | diff - $(JAVASCRIPT_API) \
	  || { echo 'the stubs are out of date: run make proto' >&2; exit 1; }

# The client, the CLI and workers, with every dependency at its lower bound, against a real node.
# Then tests for each library of the node extra, with its oldest version ahead of the locked one.
OLDEST_TESTS := leader/test_metrics.py inputs/test_ics.py config/test_config.py schedule/test_cron_cases.py \
  client/test_convert.py core/test_compat.py web/test_sessions.py web/test_api.py::test_the_http_api_page \
  apps/test_arguments.py web/test_pages.py::test_a_team_sees_nothing_of_another \
  api/test_tls.py::test_every_listener_serves_a_renewed_certificate_without_a_restart
check-oldest: .venv/.installed .tools/oldest/.installed .tools/oldest-node/.installed
	rm -rf build/oldest
	$(BIN)/python -m hatchling build --target wheel --directory build/oldest
	PIP_PYTHON=.tools/oldest $(BIN)/python $(PIP_INSTALL) --force-reinstall build/oldest/*.whl
	PIP_PYTHON=.tools/oldest $(BIN)/python -m pip check
	$(BIN)/python -m scripts.check_oldest .tools/oldest/bin/python
	PIP_PYTHON=.tools/oldest-node $(BIN)/python -m pip check
	PYTHONPATH="$$(echo "$$PWD"/.tools/oldest-node/lib/*/site-packages)" \
	  $(BIN)/python -m pytest -q -W ignore::DeprecationWarning:dateutil.tz.tz $(addprefix tests/,$(OLDEST_TESTS))

proto: .venv/.installed .tools/grpcio-tools/.installed .tools/mypy-protobuf/.installed ## regenerate the gRPC stubs, also those of the JavaScript worker
	scripts/generate_stubs.sh client
	$(BIN)/python scripts/generate_javascript_api.py > $(JAVASCRIPT_API)

# It borrows the packages of .venv, which saves installing and compiling them again.
cost: .venv/.installed .tools/python-$(PINNED_PYTHON)/.installed ## check the calls and bytecodes per run against their budgets; ARGS=--update stores them; needs micromamba
	PYTHONPATH=client:node:.venv/lib/python$(basename $(PINNED_PYTHON))/site-packages .tools/python-$(PINNED_PYTHON)/bin/python -m bench.cost $(ARGS)

bench: .venv/.installed ## measure a cluster and print the table: ten minutes; FULL=1: full sizes
	$(BIN)/python -m bench $(if $(FULL),--full)

bench-everyday: .venv/.installed .tools/peers/.installed ## compare single triggers with other queues; ARGS='--peers celery --paths loop'
	$(BIN)/python -m bench.everyday $(ARGS)

bench-peers: .venv/.installed .tools/peers/.installed ## compare with other queues; SIZES='--graphile 100000'
	$(BIN)/python -m bench.peers $(SIZES)

chaos-quick: .venv/.installed ## kill leaders and followers of three and five nodes, and check that nothing is lost
	@scripts/chaos_quick.sh

# Each test prints the command that repeats a failing seed. The times are for two idle cores.
# A simulation that has a number of seeds plays others with ARGS='--first 2000 --seeds 10000'.
chaos: .venv/.installed ## hours of faults and random tests; LIST=1 prints the stages, STAGE=soak runs one, CONTINUE=1 resumes
ifeq ($(SIM),scheduler)
## SIM=scheduler: leaders, workers and edits on virtual time; 2,000 seeds
	$(BIN)/python -m tests.scheduler_sim $(ARGS)
else ifeq ($(SIM),product)
## SIM=product: every feature with two teams, judged by the manual; 2,000 seeds
	$(BIN)/python -m tests.product_sim $(ARGS)
else ifeq ($(SIM),swarm)
## SIM=swarm: few actions and options in each seed; new seeds for 10 minutes, or ARGS='--first 0 --cpu-minutes 60'
	$(BIN)/python -m tests.product_sim.swarm --first $$(date +%s)000 --cpu-minutes 10 --traces build/swarm $(ARGS)
else ifeq ($(SIM),rules)
## SIM=rules: a model of the five rules judges handler calls; new seeds for 10 minutes
	$(BIN)/python -m tests.product_sim.rules --first $$(date +%s)000 --cpu-minutes 10 --traces build/rules $(ARGS)
else ifeq ($(SIM),long)
## SIM=long: histories of 400 days with low bounds; 300 seeds
	$(BIN)/python -m tests.product_sim.long $(ARGS)
else ifeq ($(SIM),sharded)
## SIM=sharded: SIM=product while shards change, compared with one group; 500 seeds
	$(BIN)/python -m tests.product_sim.sharded --seeds 500 $(ARGS)
else ifeq ($(SIM),rollouts)
## SIM=rollouts: SIM=product with draining and prefetching workers; 500 seeds
	$(BIN)/python -m tests.product_sim.rollouts --seeds 500 $(ARGS)
else ifeq ($(SIM),restored)
## SIM=restored: recoveries, compared with the cluster that was lost; 300 seeds, and ARGS=--shards adds shards
	$(BIN)/python -m tests.product_sim.restored $(ARGS)
else ifeq ($(SIM),shards)
## SIM=shards: moves between shards on virtual time; 2,000 seeds
	$(BIN)/python -m tests.shards.move_sim $(ARGS)
else ifeq ($(SIM),raft)
## SIM=raft: the Raft layer and its membership changes on virtual time; new histories for MINUTES=10
	$(BIN)/python -m tests.raft_sim.chaos
	$(BIN)/python -m tests.raft_sim.membership
else ifdef SIM
	@echo 'there is no simulation of that name; make help lists them' >&2; exit 2
else ifdef RAFT
## RAFT=1: real processes of the Raft layer; 100 kills on 3 and on 5 nodes, disk damage and partitions
	$(BIN)/python -m pytest tests/chaos/test_raft.py -s $(ARGS)
else
	@SIDE_BY_SIDE='$(SIDE_BY_SIDE)' LONG_HANDOVER='$(LONG_HANDOVER)' \
	  scripts/chaos.sh $(if $(LIST),--list) $(if $(CONTINUE),--continue) $(STAGE)
endif

clean: ## remove environments, caches and build output
	rm -rf .venv .tools build dist .mypy_cache .pytest_cache .ruff_cache .hypothesis
	find client node tests bench scripts -name __pycache__ -prune -exec rm -rf {} +

# An existing environment keeps its Python: creating another over it would mix the two.
$(BIN)/pip:
	test -x $(BIN)/python || $(PYTHON) -m venv .venv
	test -x $(BIN)/pip || $(BIN)/python -m ensurepip --default-pip

# The dependencies get a step of their own, because PySyncObj needs an isolated build.
.venv/.runtime: requirements.lock pyproject.toml | $(BIN)/pip
	$(BIN)/python $(PIP_RESOLVE) --no-compile --constraint requirements.lock hatchling editables
	$(BIN)/python $(PIP_INSTALL) --no-build-isolation --editable .
	$(BIN)/python $(PIP_RESOLVE) --no-compile --constraint requirements.lock 'tocsin[node]'
	$(BIN)/python -m compileall -q -j 0 client node .venv/lib
	@touch $@

# The lock file includes the build backend, so every dependency is pinned. The source is compiled
# because tests start hundreds of processes, which may be set not to write bytecode.
.venv/.installed: requirements.lock pyproject.toml | $(BIN)/pip
	$(BIN)/python $(PIP_INSTALL) -r requirements.lock
	$(BIN)/python $(PIP_INSTALL) --no-build-isolation --editable .
	$(BIN)/python -m pip check --quiet
	$(BIN)/python -m compileall -q client node bench
	@touch $@

# Dependencies of the JavaScript tests, which are skipped without npm.
.tools/interop/.installed: client/javascript/package.json client/javascript/package-lock.json | .tools/typescript/.installed
.tools/typescript/.installed: tests/interop/package.json tests/interop/package-lock.json
.tools/interop/.installed .tools/typescript/.installed:
	rm -rf $(@D)
	mkdir -p $(@D)
	cp $^ $(@D)
	if command -v npm >/dev/null; then cd $(@D) && npm ci --ignore-scripts --no-audit --no-fund \
	  || echo "npm could not install them: the test in another language is skipped" >&2; fi
	@touch $@

.tools/biome/.installed: scripts/biome/package.json scripts/biome/package-lock.json
	rm -rf $(@D)
	mkdir -p $(@D)
	cp $^ $(@D)
	npm ci --prefix $(@D) --ignore-scripts --no-audit --no-fund
	@touch $@

.tools/browser/.installed: .venv/.installed $(addprefix tests/browser/,package.json package-lock.json requirements.lock)
	rm -rf $(@D)
	$(BIN)/python $(PIP_INSTALL) --target $(@D)/python -r tests/browser/requirements.lock
	cp tests/browser/package*.json $(@D)
	npm ci --prefix $(@D) --ignore-scripts --no-audit --no-fund
	@touch $@

.tools/celery/.installed: tests/celery/requirements.lock
.tools/oldest-django/.installed: proto/oldest-django.lock
.tools/celery/.installed .tools/oldest-django/.installed: | $(BIN)/pip
	rm -rf $(@D)
	$(BIN)/python $(PIP_INSTALL) --target $(@D) -r $^
	@touch $@

.tools/kubernetes/.installed: tests/kubernetes/programs.lock
.tools/compose/.installed: tests/containers/programs.lock
.tools/kubernetes/.installed .tools/compose/.installed:
	rm -rf $(@D)
	$(CONDA_CREATE) --prefix $(CURDIR)/$(@D) --file $<
	@touch $@

# Debian's stable releases have Prometheus 2. This unpacks the unstable suite's packages, from this
# machine's package source, and installs nothing.
.tools/prometheus3/.installed: APT = apt-get -qq -o Dir::Etc=$(CURDIR)/$(@D)/apt -o Dir::State=$(CURDIR)/$(@D)/apt -o Dir::Cache=$(CURDIR)/$(@D)/apt
.tools/prometheus3/.installed:
	rm -rf $(@D)
	mkdir -p $(addprefix $(@D)/apt/,lists/partial preferences.d)
	apt-get indextargets --format 'deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $$(REPO_URI) sid main' \
	  'Label: Debian' | head -1 > $(@D)/apt/sources.list
	$(APT) update
	cd $(@D)/apt && $(APT) download prometheus promtool prometheus-alertmanager
	for package in $(@D)/apt/*.deb; do dpkg-deb --extract $$package $(@D); done
	rm -rf $(@D)/apt
	@touch $@

# The base image of the container tests: this machine's Debian release, from its package source,
# and conda-forge's Python.
.tools/containers/.installed: .python-version
	rm -rf $(@D)
	mkdir -p $(@D)/tree/usr/local/bin
	. /etc/os-release && mmdebstrap --quiet --variant=apt --include=ca-certificates \
	  --dpkgopt=force-unsafe-io "$$VERSION_CODENAME" $(@D)/base.tar \
	  "$$(apt-get indextargets --format '$$(REPO_URI)' 'Origin: Debian' "Codename: $$VERSION_CODENAME" | head -n 1)"
	$(CONDA_CREATE) --prefix $(CURDIR)/$(@D)/tree/opt/python --relocate-prefix /opt/python python=$(PINNED_PYTHON)
	ln -s /opt/python/bin/python3 $(@D)/tree/usr/local/bin
	tar --append --file $(@D)/base.tar --directory $(@D)/tree ./opt/python ./usr/local/bin/python3
	rm -r $(@D)/tree
	@touch $@

.tools/python-$(PINNED_PYTHON)/.installed:
	rm -rf $(@D)
	$(CONDA_CREATE) --no-pyc --prefix $(CURDIR)/$(@D) python=$(PINNED_PYTHON)
	@touch $@

# Other queues for the benchmarks. One that cannot be installed is reported as missing.
.tools/peers/.installed: bench/peers/package.json bench/peers/package-lock.json bench/peers/requirements.lock
	rm -rf $(@D)
	mkdir -p $(@D)
	cp $^ $(@D)
	$(PYTHON) -m venv $(@D)/venv
	$(@D)/venv/bin/python $(PIP_INSTALL) -r $(@D)/requirements.lock \
	  && $(@D)/venv/bin/python -m pip check --quiet \
	  || { rm -rf $(@D)/venv; echo "Celery and procrastinate could not be installed" >&2; }
	$(CONDA_CREATE) --prefix $(abspath $(@D))/redis redis-server=8.8.0 || echo "Redis could not be installed" >&2
	if command -v npm >/dev/null; then cd $(@D) && npm ci --ignore-scripts --no-audit --no-fund \
	  || echo "graphile-worker could not be installed" >&2; fi
	@touch $@

.tools/grpcio-tools/.installed: proto/tools.lock
.tools/mypy-protobuf/.installed: proto/mypy-protobuf.lock
.tools/schemathesis/.installed: tests/openapi/requirements.lock
.tools/oldest/.installed: proto/oldest.lock
.tools/oldest-node/.installed: proto/oldest-node.lock proto/oldest.lock
.tools/zensical/.installed: scripts/site/requirements.lock
.tools/%/.installed: | $(BIN)/pip
	rm -rf $(@D)
	$(PYTHON) -m venv --without-pip $(@D)
	PIP_PYTHON=$(@D) $(BIN)/python $(PIP_INSTALL) $(addprefix -r ,$^)
	@touch $@
