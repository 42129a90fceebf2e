# `make run` and `make test` need only Python >= 3.11, or uv; `make help` lists all targets.
PYTHON ?= python3
# The supported versions of Python at both ends, for `make test-unlocked`. Each may also be a path.
OLDEST_PYTHON ?= 3.11
NEWEST_PYTHON ?= 3.15
# The versions of CPython that get a compiled wheel.
WHEEL_PYTHONS ?= 3.11 3.12 3.13 3.14 3.15
VENV   := .venv
BIN    := $(VENV)/bin
# The site generator has its own environment, so that `make test` does not install it.
DOCS_VENV := build/docs-venv
# Tests often wait for processes, timers and the disk, so they use more processes than there are cores.
# The main tier waits little, and each process takes seconds to collect it, so it uses only three processes on two cores.
TEST_PROCESSES ?= $(if $(and $(filter quick test,$@),$(filter 1 2,$(shell nproc 2>/dev/null))),3,4)
VULTURE := $(BIN)/vulture --config tools/lint/vulture.toml
PYTEST := $(BIN)/python -m pytest
PYTEST_PARALLEL = $(PYTEST) -n $(TEST_PROCESSES) --dist loadscope
# Tests that ARGS names run whatever their tier.
MAIN_TIER = $(if $(filter tests/%,$(ARGS)),,--main-tier)
DATA_PATH_TOPICS := http1 http2 http3 grpc websocket compression tls workers static_files skew_protection external_servers connection_fairness
DATA_PATH_TOPICS += buffering whole_or_error hedges custom_policy custom_ring
DATA_PATH_TESTS := tests/unit/proxy tests/unit/net tests/unit/routing
DATA_PATH_TESTS += $(wildcard $(patsubst %,tests/e2e/*/test_%.py,$(DATA_PATH_TOPICS)))
# The two builds parse heads with different code, so CI runs these tests in both.
PARSER_TESTS := tests/e2e/protocols/test_framing.py tests/e2e/protocols/test_differential_peers.py
# The tests of the compiled build run beside it, so that they do not import the sources.
FILES_FOR_TESTS := server analysis docs tests tools conftest.py pyproject.toml
# uv installs much faster than pip. If it is not on the PATH, it is installed into the virtual environment first.
# Its absolute path would not do, because make splits a path at spaces.
LOCAL_UV := $(shell uv=$$(command -v uv) && [ ! "$$uv" -ef $(BIN)/uv ] || echo $(BIN)/uv)
UV     := $(or $(LOCAL_UV),uv)
INSTALL := $(UV) pip install --quiet --python $(BIN)/python
# The lock files are complete, so no dependencies are resolved.
SYNC   := $(INSTALL) --no-deps
# Trust the system's CA certificates, as pip does.
export UV_SYSTEM_CERTS := true
# Allow bytecode caching, so that replicas do not each recompile every module.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := overview
.PHONY: overview help run load quick test test-extended test-all long test-long coverage fuzz fuzz-compiled fuzz-speedups fuzz-history fuzz-changes
.PHONY: mutants test-unlocked test-newest test-lowest
.PHONY: grid grid-verdicts chaos soak compiled compile copy-compiled test-compiled wheels release bench analysis docs site pictures check check-js hooks format lock clean

overview: TARGETS = run|load|test|docs
help: TARGETS = [a-z-]+
overview help:
	@grep -hE '^($(TARGETS)):.*##' $(MAKEFILE_LIST) | sed -E 's/^/make /; s/:[^#]*## /\t/' | expand -t 21
	@[ $@ = help ] || echo "make help            list all targets, including those for contributors"

# The sample has its own fleet, so that it neither resumes nor replaces what you have deployed with `loadbalancer serve`.
OWN_SERVICE_OPTIONS := --config% --command% --image% --folder% --static% --procfile% --upstream --upstream=% --empty
OWN_SERVICE_VARIABLES := LB_CONFIG LB_COMMAND LB_IMAGE LB_FOLDER LB_STATIC LB_PROCFILE LB_UPSTREAM LB_EMPTY
ifeq ($(filter $(OWN_SERVICE_OPTIONS),$(ARGS))$(filter $(OWN_SERVICE_VARIABLES),$(.VARIABLES)),)
run: export LB_FLEET ?= sample
endif
# The samples log text even into a file or a pipe, as they do under Compose. Your own application keeps its JSON log.
run: export LOADBALANCER_TEXT_FOR_SAMPLES := 1
# The stateful sample services need more packages than the sample replica.
run: $(VENV)/.installed$(if $(findstring server/,$(subst server/coursework/,,$(ARGS) $(LB_CONFIG))),-server) ## serve three local replicas on http://127.0.0.1:5000 (ARGS="--replicas 5")
	@PATH="$(abspath $(BIN)):$$PATH" exec $(BIN)/loadbalancer serve $(ARGS)

load: $(VENV)/.installed ## send 10,000 requests, and count them by replica (ARGS=URL)
	@$(BIN)/python -m analysis requests-per-replica $(ARGS)

quick: $(VENV)/.installed-dev ## run the quick unit tests and the contract test
	$(PYTEST_PARALLEL) $(MAIN_TIER) tests/unit tests/e2e/core/test_contract.py $(ARGS)

test: $(VENV)/.installed-dev ## run the main test tier (needs only Python and Git)
	$(PYTEST_PARALLEL) $(MAIN_TIER) $(ARGS)

# CI sets SKIP_DATA_PATH if `make test-compiled` runs those tests.
test-extended: $(VENV)/.installed-dev ## run the extended test tier, which needs Docker and other programs
	$(PYTEST_PARALLEL) -m 'slow and not long' $(if $(SKIP_DATA_PATH),$(addprefix --ignore=,$(DATA_PATH_TESTS))) $(ARGS)

test-all: $(VENV)/.installed-dev ## run both test tiers
	$(PYTEST_PARALLEL) -m 'not long' $(ARGS)

long: $(VENV)/.installed-dev ## run long tests, fuzzing, chaos and soak tests (takes hours)
	$(MAKE) test-long || failed=1; \
	$(MAKE) --keep-going --jobs=1 fuzz chaos soak fuzz-compiled fuzz-speedups test-newest ARGS= && [ -z "$$failed" ]

test-long: $(VENV)/.installed-dev
	$(PYTEST_PARALLEL) --timeout 3600 -m long $(ARGS)

coverage: $(VENV)/.installed-dev ## measure the coverage of make test, and fail if it has dropped
	$(PYTEST_PARALLEL) $(MAIN_TIER) --timeout 3600 -p pytest_cov --cov --cov-report=term:skip-covered $(ARGS)

mutants: $(VENV)/.installed-dev ## list the conditions that no quick test holds (ARGS="--seed 2", or ARGS=FILE)
	@$(BIN)/python -m tools.mutants $(ARGS)

fuzz-compiled: $(VENV)/.installed-dev
	FUZZ=$(or $(FUZZ),25) $(MAKE) compiled ARGS="--timeout 3600"

fuzz: $(VENV)/.installed-dev ## run the property-based tests with 25 times as many examples
	FUZZ=$(or $(FUZZ),25) $(PYTEST) --timeout 3600 --show-capture=no $$(grep -rlE "^from (hypothesis|tests.support.fuzzing) " tests --include='test_*.py') $(ARGS)

fuzz-history: $(VENV)/.installed-dev ## compare the version history with its model (a short run: SEEDS="1 10")
	$(BIN)/python -m tests.support.control.history_fuzz run $(or $(SEEDS),1 200) build/fuzz-history

fuzz-changes: $(VENV)/.installed-dev ## compare changes and rollbacks with their model (a short run: FUZZ=1)
	FUZZ=$(or $(FUZZ),10) $(PYTEST_PARALLEL) -m long tests/unit/platform/control/test_change_model.py $(ARGS)

fuzz-speedups: $(VENV)/.installed-dev ## fuzz the C extension for 30 minutes with clang (ARGS=-max_total_time=60)
	$(BIN)/python -m tests.speedups.fuzz -max_total_time=1800 $(ARGS)

grid: $(VENV)/.installed-dev ## compare balancing and health with textbook policies (ARGS="--seed 2 --policy my.py")
	@$(BIN)/python -m tests.support.grid $(ARGS)
	@$(if $(ARGS),:,$(BIN)/python -m tests.support.verdict_grid)

grid-verdicts: $(VENV)/.installed-dev ## count the wrong verdicts of deployments (ARGS="--seeds 1 2 --only up")
	@$(BIN)/python -m tests.support.verdict_grid $(ARGS)

chaos: $(VENV)/.installed-dev ## inject faults under load, and count the failed requests (about 15 minutes)
	$(BIN)/python -m analysis.chaos $(ARGS)

soak: $(VENV)/.installed-dev ## run ten minutes of full load, and check memory and open files (needs wrk)
	$(BIN)/python -m analysis.bench.soak $(ARGS)

test-unlocked: test-newest test-lowest ## install without the lock files, and test the newest and lowest dependencies

# The newest installation is compiled, as pip does by default, unless LOADBALANCER_COMPILE is 0.
test-newest: UNLOCKED = LOADBALANCER_COMPILE=$(or $(LOADBALANCER_COMPILE),1) UV_PYTHON="$(NEWEST_PYTHON)" UV_RESOLUTION=highest
test-lowest: UNLOCKED = LOADBALANCER_COMPILE=0 UV_PYTHON="$(OLDEST_PYTHON)" UV_RESOLUTION=lowest-direct
test-newest test-lowest: | $(LOCAL_UV)
	$(UNLOCKED) UV="$(UV)" sh tools/test-unlocked.sh build/$@ $(ARGS)

compiled: compile test-compiled ## compile the data path and run its tests (needs a C compiler)

compile: $(VENV)/.installed-dev
	rm -rf build/compiled
	LOADBALANCER_COMPILE=1 $(UV) build --quiet --wheel --python $(BIN)/python --out-dir build/compiled/wheel
	$(BIN)/python -m zipfile -e build/compiled/wheel/*.whl build/compiled
	cp -r $(FILES_FOR_TESTS) build/compiled

# Takes the compiled package from the image that `LOADBALANCER_COMPILE=1 docker compose build` has made.
# $(VENV) must have the image's version of Python.
copy-compiled:
	rm -rf build/compiled
	mkdir -p build/compiled
	docker run --rm --network none --entrypoint sh loadbalancer:latest -c 'cd /opt/venv/lib/python*/site-packages && tar -c loadbalancer *__mypyc*' \
		| tar -x -C build/compiled
	cp -r $(FILES_FOR_TESTS) build/compiled

test-compiled: $(VENV)/.installed-dev
	cd build/compiled && export PYTHONPATH="$$PWD" PATH="$(abspath $(BIN)):$$PATH" \
		&& python -m loadbalancer --version | grep -F '(compiled)' \
		&& python -m pytest -n $(TEST_PROCESSES) --dist loadscope $(DATA_PATH_TESTS) $(PARSER_TESTS) $(ARGS)

wheels: $(VENV)/.installed-dev ## build compiled wheels in dist/ for each installed CPython from 3.11 to 3.15
	UV="$(UV)" sh tools/build-wheels.sh $(WHEEL_PYTHONS)

release: wheels ## build and test the wheels, the source archive and the image of a release
	UV="$(UV)" PYTHON="$(BIN)/python" sh tools/release.sh $(WHEEL_PYTHONS)

bench: $(VENV)/.installed-dev ## benchmark against nginx, HAProxy, Caddy and Traefik (needs wrk; for one scenario: ARGS="--only varied")
	$(BIN)/python -m analysis.bench $(ARGS)

analysis: $(VENV)/.installed-dev ## run the experiments, and write their report (30 minutes; only one: ARGS=a3)
	$(BIN)/python -m analysis report $(ARGS)

docs: $(DOCS_VENV)/.installed ## build the manual as a site in build/site; a warning is an error
	rm -rf build/site
	$(DOCS_VENV)/bin/sphinx-build --quiet --fail-on-warning --fresh-env $(SPHINX_OPTIONS) --conf-dir docs --doctree-dir build/doctrees . build/site
	@$(if $(SPHINX_OPTIONS),,echo "Open build/site/index.html in a browser.")

site: $(VENV)/.installed ## build the manual and the simulator as one static site in build/site
	$(MAKE) docs SPHINX_OPTIONS="--tag simulator"
	$(BIN)/python -m analysis simulate --export build/site/simulator
	@echo "To see the whole site, run: python3 -m http.server --directory build/site"

pictures: $(VENV)/.installed-dev ## take the pictures in docs/ again (needs Chromium)
	$(BIN)/python -m tools.dashboard_pictures
	$(BIN)/python -m tools.sample_pictures
	$(BIN)/python -m tools.simulator_pictures
	$(BIN)/python -m tools.notebook_outputs

check: $(VENV)/.installed-dev ## check format, lint, types, imports, unused code, dependencies and the wheel
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/mypy docs/conf.py
	$(BIN)/lint-imports --no-logo tools/lint/imports.toml
	$(BIN)/python -m tools.lint.chance
	$(BIN)/python -m tools.lint.timeouts
	$(BIN)/python -m tools.lint.aiodocker_privates
	$(BIN)/python -m tools.lint.circles
	$(BIN)/python -m tools.lint.ownership
	$(BIN)/python -m tools.lint.imported_tests
	$(BIN)/python -m tools.lint.suggested_commands
	$(VULTURE) loadbalancer server analysis --exclude 'analysis/bench/,analysis/chaos/,analysis/harness/,analysis/product_simulation/,docker/engine_types.py'
	$(VULTURE)
	$(BIN)/deptry .
	$(UV) pip check --python $(BIN)/python
	BIN="$(BIN)" sh tools/check-wheel.sh

check-js: build/javascript/.installed ## check the format, style and types of the JavaScript (needs Node.js; to format: ARGS=--write)
	sh tools/javascript/check.sh $(ARGS)

hooks: $(VENV)/.installed-dev ## install Git hooks that run make check on commit and the unit tests on push
	$(BIN)/pre-commit install

format: $(VENV)/.installed-dev ## format the code
	$(BIN)/ruff format .
	$(BIN)/ruff check --fix .

lock: $(VENV)/.installed-dev ## resolve the dependencies of pyproject.toml into new lock files
	UV="$(UV)" sh tools/lock.sh

clean: ## remove the virtual environment and all caches
	rm -rf $(VENV) build *.egg-info .mypy_cache .pytest_cache .ruff_cache .hypothesis .import_linter_cache .coverage
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# An environment is created again if its Python has been uninstalled.
ifeq ($(realpath $(BIN)/python),)
.PHONY: $(VENV)/.created
endif

# Each marker is written last, so a step that fails or is interrupted runs again.
$(VENV)/.created:
	@PYTHON="$(PYTHON)" VENV="$(VENV)" UV="$(UV)" $(SHELL) tools/create-venv.sh $(MAKECMDGOALS)
	@touch $@

$(BIN)/uv: $(VENV)/.created
	@[ -x $@ ] || $(BIN)/python -m pip install --quiet --disable-pip-version-check --require-hashes -r requirements/uv.lock
	@touch $@

$(VENV)/.installed: requirements/build.lock requirements/runtime.lock server/requirements.txt pyproject.toml $(VENV)/.created | $(LOCAL_UV)
	@$(SYNC) --require-hashes -r requirements/build.lock -r requirements/runtime.lock
	@$(SYNC) --no-build-isolation --editable .
	@$(INSTALL) --constraint requirements/server.lock -r server/requirements.txt
	@touch $@

# Each lock file extends the previous one without changing its versions.
$(VENV)/.installed-server: requirements/server.lock $(VENV)/.installed
	@$(SYNC) --require-hashes -r requirements/server.lock
	@touch $@

$(VENV)/.installed-dev: requirements/dev.lock $(VENV)/.installed-server
	@$(SYNC) --require-hashes -r requirements/dev.lock
	@touch $@

$(DOCS_VENV)/.installed: requirements/docs.lock $(VENV)/.created | $(LOCAL_UV)
	@rm -rf $(DOCS_VENV)
	@$(UV) venv --quiet --no-project --python $(BIN)/python $(DOCS_VENV)
	@$(UV) pip install --quiet --python $(DOCS_VENV) --no-deps --require-hashes -r requirements/docs.lock
	@touch $@

# The packages are installed below build/, where no other tool looks for sources.
build/javascript/.installed: $(addprefix tools/javascript/,package.json package-lock.json eslint.config.js)
	@mkdir -p $(@D)
	@cp $^ $(@D)
	@cd $(@D) && npm ci --ignore-scripts --no-audit --no-fund --loglevel error
	@touch $@
