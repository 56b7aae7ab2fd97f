# Everything a fresh clone needs: `make demo`, `make test`, `make help`. The environment is made on first use.

# Monarch 0.7 and TorchFT 0.2 have no wheels for Python 3.14.
IS_SUPPORTED := -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14))'
PYTHON ?= $(shell for python in python3 python3.11 python3.12 python3.13; do \
	$$python $(IS_SUPPORTED) 2>/dev/null && echo $$python && break; done)
# A fact from the table of TorchTitan's releases.
release = $(shell $(PYTHON) -c "import runpy; print(eval('$1', runpy.run_path('monarch_titan/titan_releases.py')))")
# Installed before the package, which leaves torch's build to the machine.
TORCH ?= $(call release,BY_MINOR[3].tested_torch)
VENV ?= .venv
# The second environment, with TorchTitan 0.4.
TORCH4 ?= $(call release,BY_MINOR[4].tested_torch)
VENV4 ?= $(VENV)-titan4
# The same with TorchTitan 0.5.
VENV5 ?= $(VENV)-titan5
# The third: the first with PyPI's CUDA build of its torch, for test-nccl and test-recipes.
VENV_CUDA ?= $(VENV)-cuda
# The fourth, for check-gpu. It uses the torch of PYTHON if that is a build for GPUs, as in the vendors' images.
VENV_GPU ?= $(VENV)-gpu
# Otherwise it installs one from this package index. An AMD machine needs that of a build for ROCm.
TORCH_INDEX ?=
AMD_DRIVER ?= /dev/kfd
# Of soak and soak-simulation.
MINUTES ?= 10
# Of a measurement, as in: make bench-overlap ARGUMENTS="--rounds 8"
ARGUMENTS ?=
# The tests that a stage runs: all, ci, or rest. See docs/contributing/tests.md.
RUNS ?= all
IN_CI := $(filter ci,$(RUNS))
# The tested versions of each environment's packages. Empty: the newest that pip finds.
CONSTRAINTS ?= .ci/constraints
PROGRAMS := $(CURDIR)/build/programs
export MONARCH_TITAN_TEST_HIP ?= $(PROGRAMS)/hip-runtime-amd
export PATH := $(PATH):$(PROGRAMS)/seaweedfs/bin:$(PROGRAMS)/apptainer/bin

# Many a container sets it. Then every process of the tests would compile torch's modules anew, for 20 s.
unexport PYTHONDONTWRITEBYTECODE

BIN := $(VENV)/bin
PYTEST := $(BIN)/python -m pytest
# A file's tests share what they need, so they stay in one process. In the order of their names: by default files with
# few tests come last, which are those that take long, and one process ends alone.
FILES := --dist loadfile --no-loadscope-reorder
PARALLEL := --numprocesses logical --maxprocesses 8 $(FILES)
# The stages of real runs have two at a time, because some of them count seconds.
IN_PAIRS := --numprocesses 2 $(FILES)
# The real run of test.
MAIN_PATH := tests/integration/test_faults.py
READY := $(VENV)/.ready
# The same environment with only what the demo needs.
DEMO_READY := $(READY:%=%-demo)
# The environments for the stand-in of CUDA. CI has only that of TorchTitan 0.4.
CUDA_BUILDS := $(VENV4)/.ready $(if $(IN_CI),,$(VENV_CUDA)/.ready)

.PHONY: help demo test test-all test-slow test-installed test-parallelism check-gpu soak-simulation test-newest wheel lint \
	picture test-kubernetes kubernetes-programs test-titan4 types bench case-study soak venv clean test-nccl \
	test-nccl-titan3 test-nccl-titan4 soak-nccl types-titan3 types-titan4 test-skypilot test-next test-pip-lines \
	test-kernels test-titan3 test-recipes test-recipes-titan3 test-recipes-titan4 environments programs constraints python \
	soak-histories test-histories test-titan5

demo: $(DEMO_READY)  ## train 3 small replicas, and kill one process
	$(BIN)/monarch-titan demo

help:
	@sed -En 's/^([a-z-]+):.*## (.*)/make \1\t\2/p' $(firstword $(MAKEFILE_LIST)) | expand -t 22
	@printf '\nThe other targets are in docs/contributing/tests.md.\n'

# The README's picture, from a new run of the demo.
picture: $(READY)
	rm -rf build/picture
	$(BIN)/monarch-titan demo dump_folder=build/picture
	$(BIN)/python -m tests.bench.picture build/picture/events.jsonl .assets/demo.svg

test: $(READY)  ## the quick unit tests and a real run with seven faults, about 7 minutes on 2 slow cores
	$(PYTEST) $(PARALLEL) -m "not slow" $(MAIN_PATH) tests/unit

test-all:  ## all stages of CI with all their tests, for hours
	RUNS=$(RUNS) .ci/run

# The simulated histories take longest and have the most tests, so here the order by that number is the better one.
test-slow: $(READY)
	$(PYTEST) $(PARALLEL) --loadscope-reorder --runs=$(RUNS) -m slow tests/unit

test-histories: $(READY) $(VENV4)/.ready  ## simulated failures, after a change of training/ or control/
	$(VENV4)/bin/python -m tests.simulators.histories --first 50 --count $(if $(IN_CI),16,25)
ifndef IN_CI
	$(BIN)/python -m tests.simulators.histories --first 0 --count 50
	$(BIN)/python -m tests.simulators.histories --planted --first 0 --count 15
endif

test-kernels: $(READY)
	$(PYTEST) $(PARALLEL) --runs=$(RUNS) tests/kernels

# The real runs that test leaves out.
test-titan3: $(if $(IN_CI),$(READY),kubernetes-programs)
	$(PYTEST) $(IN_PAIRS) --runs=$(RUNS) --ignore $(MAIN_PATH) tests/integration

# The wheel in an empty environment, or another form of the package: make test-installed SOURCE=git+file://localhost$PWD
test-installed: $(if $(SOURCE),$(READY),wheel)
	MONARCH_TITAN_SOURCE="$(or $(SOURCE),$$(ls -t $(CURDIR)/dist/*.whl | head -n 1))" $(PYTEST) tests/installed/test_installed.py

test-pip-lines: $(READY)
	$(PYTEST) tests/installed/test_pip_lines.py

# Some of these tests compare with TorchTitan 0.3, or continue its checkpoints.
test-titan4: kubernetes-programs $(VENV4)/.ready
	MONARCH_TITAN_PYTHON3=$(abspath $(BIN))/python $(VENV4)/bin/python -m pytest $(IN_PAIRS) --runs=$(RUNS) \
		tests/integration tests/titan4 tests/unit

# CI runs only the tests with the mark ci(5) here.
test-titan5: $(if $(IN_CI),$(READY),kubernetes-programs) $(VENV5)/.ready
	MONARCH_TITAN_PYTHON3=$(abspath $(BIN))/python MONARCH_TITAN_PYTHON4=$(abspath $(VENV4))/bin/python \
		$(VENV5)/bin/python -m pytest $(IN_PAIRS) --runs=$(RUNS) tests/integration tests/titan4 tests/unit
ifndef IN_CI
	$(VENV5)/bin/python -m pytest tests/gpu
	$(VENV5)/bin/python -m tests.simulators.histories --first 75 --count 25
endif

# Torch's NCCL backend and NCCL's own library on a stand-in for CUDA; the GPU recipes on it, as on AMD's MI325X.
test-nccl test-recipes: $(CUDA_BUILDS)
	$(MAKE) --jobs 2 --output-sync $(if $(IN_CI),,$@-titan3) $@-titan4

test-nccl-%: TESTS := tests/gpu/nccl
test-recipes-%: TESTS := tests/gpu/recipes

test-nccl-titan3 test-recipes-titan3: $(VENV_CUDA)/.ready
	$(VENV_CUDA)/bin/python -m pytest --runs=$(RUNS) $(TESTS)

test-nccl-titan4 test-recipes-titan4: $(VENV4)/.ready
	$(VENV4)/bin/python -m pytest --runs=$(RUNS) $(TESTS)

# A real cluster in namespaces. It needs root, cgroup v1, micromamba and apt-get, and says so where it lacks them.
test-kubernetes: kubernetes-programs
	$(PYTEST) -rs tests/integration/test_kubernetes.py

# Real SkyPilot on that cluster.
test-skypilot: kubernetes-programs $(VENV)-skypilot/.ready
	$(VENV)-skypilot/bin/python -m tests.support.clusters.skypilot
	$(VENV)-skypilot/bin/python -m pytest -rs tests/skypilot

kubernetes-programs: $(READY)
	$(BIN)/python -m tests.support.clusters.kubernetes

test-parallelism: $(READY)
	MONARCH_TITAN_ALL_PARALLELISM=1 $(PYTEST) tests/integration/test_parallelism.py

check-gpu: $(VENV_GPU)/.ready
	$(VENV_GPU)/bin/python -m pytest -m gpu tests/kernels; kernels=$$?; \
		$(VENV_GPU)/bin/monarch-titan check --table && exit $$kernels

# Random failures against the real trainers. Replay one seed with ARGUMENTS="--first SEED --count 1".
soak: $(READY)
	$(BIN)/python -m tests.simulators.soak --minutes $(MINUTES) $(ARGUMENTS)

# 500 random failures within sums over NCCL, on each torch. Others with ARGUMENTS="--seed 1 --count 50".
soak-nccl: $(VENV_CUDA)/.ready $(VENV4)/.ready
	$(VENV_CUDA)/bin/python -m tests.support.nccl.failures $(ARGUMENTS)
	$(VENV4)/bin/python -m tests.support.nccl.failures $(ARGUMENTS)

soak-simulation: $(READY)
	$(BIN)/python -m tests.simulators.histories --minutes $(MINUTES) $(ARGUMENTS)

soak-histories: $(READY)
	MONARCH_TITAN_HISTORIES=1000 $(PYTEST) --numprocesses logical --maxprocesses 8 tests/unit/checkpoints/test_histories.py

# The newest release of each dependency, whatever its range, and which tests it breaks.
test-newest:
	$(MAKE) VENV=.venv-newest CONSTRAINTS= venv
	.venv-newest/bin/python -m tests.tools.newest $(ARGUMENTS); releases=$$?; \
		$(MAKE) VENV=.venv-newest CONSTRAINTS= test-next && exit $$releases

# The nightlies of TorchFT and Monarch: hosts over TLS, older checkpoints, open ports, NCCL and random failures.
test-next: $(VENV)-next/.newest $(VENV4)-next/.newest
	$(VENV)-next/bin/python -m pytest $(addprefix tests/integration/test_,hosts.py released.py strangers.py stop.py)
	$(VENV4)-next/bin/python -m pytest tests/gpu/nccl
	$(VENV)-next/bin/python -m tests.simulators.soak --minutes $(MINUTES)

# With kernels for GPUs, which other installations compile on first use. It takes turns with the environments' builds.
wheel: $(READY)
	flock setup.py $(BIN)/python -m build --wheel --config-setting gpus=all --outdir dist .

lint: $(READY)  ## ruff and codespell
	$(BIN)/python -m pip check
	$(BIN)/ruff check
	$(BIN)/ruff check --preview --select PLW1514  # no file is read in whatever encoding the machine has
	$(BIN)/ruff format --check
	$(BIN)/codespell
	$(if $(wildcard $(PROGRAMS)/actionlint),$(PROGRAMS)/actionlint/bin/actionlint,@echo "make programs installs actionlint")

types: types-titan3 types-titan4  ## the type checker, against each version of TorchTitan

types-titan3: $(READY)
	$(BIN)/pyrefly check --python-interpreter-path $(BIN)/python

types-titan4: $(READY) $(VENV4)/.ready
	$(BIN)/pyrefly check --config tests/tools/titan4_types/pyrefly.toml --python-interpreter-path $(VENV4)/bin/python

# All measurements, which take hours, or one of them: bench-month is tests/bench/month.py.
bench: $(READY)
	$(BIN)/python -m tests.bench

bench-%: $(READY)
	$(BIN)/python -m tests.bench.$(subst -,_,$*) $(ARGUMENTS)

case-study: %: bench-%

venv: $(READY)  ## install the package and its tools into .venv

python:
	@$(or $(PYTHON),false) $(IS_SUPPORTED) || \
		{ echo "monarch_titan needs Python 3.11, 3.12 or 3.13: make PYTHON=/path/to/python3" >&2; exit 1; }

environments: $(READY) $(CUDA_BUILDS) $(VENV5)/.ready

# Arguments: the name of the constraints file, torch, and the package's extras with other packages.
# Nothing is compiled to bytecode: Python does that when it imports, and all of it would take longer than the rest.
# Installing the package builds the CPU library in this clone, so environments take turns at that, and get their pinned
# packages before. The demo needs only some of those.
PINNED := $(CONSTRAINTS)
$(DEMO_READY): PINNED :=
define install
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/python -m pip install --quiet --no-compile $(CONSTRAINTS:%=--constraint %/$1.txt) $2
	$(if $(PINNED),$(@D)/bin/python -m pip install --quiet --no-compile --no-deps --requirement $(PINNED)/$1.txt)
	flock setup.py $(@D)/bin/python -m pip install --quiet --no-compile $(CONSTRAINTS:%=--constraint %/$1.txt) --editable $3
	@touch $@
endef
SOURCES := pyproject.toml setup.py $(wildcard kernels/*.* kernels/*/*.* $(CONSTRAINTS:%=%/*.txt))
TEST_TOOLS := "huggingface-hub<2" hypothesis pytest pytest-timeout pytest-xdist

$(DEMO_READY): EXTRAS := titan3,cpu
$(READY): EXTRAS := titan3,dev,test
$(DEMO_READY) $(READY): $(SOURCES) | python
	$(call install,titan3,"torch==$(TORCH)",".[$(EXTRAS)]")
	@touch $(DEMO_READY)

$(VENV4)/.ready: EXTRAS := titan4,cpu,float8,flux,kubernetes,s3
$(VENV4)/.ready: $(SOURCES) | python
	$(call install,titan4,"torch==$(TORCH4)",".[$(EXTRAS)]" $(TEST_TOOLS))

# Hard links to the packages of TorchTitan 0.4, with the few that differ. pip replaces a file, and never writes into one.
# See docs/reference/torchtitan.md for --no-deps. The attn-gym of 0.4 would break every model of 0.5.
$(VENV5)/.ready: $(VENV4)/.ready
	$(PYTHON) -m venv --clear --without-pip $(@D)
	cp --archive --link $(VENV4)/lib $(@D)
	for name in monarch-titan torchrun; do \
		sed 's|$(abspath $(VENV4))/|$(abspath $(@D))/|' $(VENV4)/bin/$$name | install /dev/stdin $(@D)/bin/$$name; done
	$(@D)/bin/python -m pip uninstall --quiet --yes attn-gym
	$(@D)/bin/python -m pip install --quiet --no-compile --no-deps --requirement .ci/constraints/titan5.txt \
		torchtitan==$(call release,BY_MINOR[5].version)
	@touch $@

# With three signs, pip takes no build with a suffix, such as +cpu.
$(VENV_CUDA)/.ready: EXTRAS := titan3,float8,transformers
$(VENV_CUDA)/.ready: $(SOURCES) | python
	$(call install,cuda,"torch===$(TORCH)",".[$(EXTRAS)]" $(TEST_TOOLS))

# Writes the installed versions, except those that depend on the machine's build of torch.
# For newer versions: make clean constraints CONSTRAINTS=
FREEZE := bin/python -m pip freeze --exclude-editable | grep -vE '^(torch=|triton=|nvidia-|cuda-)'
constraints: environments
	$(VENV)/$(FREEZE) > .ci/constraints/titan3.txt
	$(VENV4)/$(FREEZE) > .ci/constraints/titan4.txt
	$(VENV_CUDA)/$(FREEZE) > .ci/constraints/cuda.txt

# The programs from conda-forge that tests need, and Debian's kernel for the guest with real NFS, which CI leaves out.
programs: $(foreach name,actionlint apptainer hip-runtime-amd seaweedfs $(if $(IN_CI),,linux),$(PROGRAMS)/$(name)/.ready)

$(PROGRAMS)/linux/.ready:
	rm -rf $(@D) && mkdir -p $(@D)
	[ "$$(id -u)" != 0 ] || apt-get update -qq
	cd $(@D) && apt-get -qq download $$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ {print $$2}')
	cd $(@D) && dpkg --extract *.deb . && rm *.deb && { [ -d lib ] || ln -s usr/lib lib; }
	/sbin/depmod --basedir $(@D) $$(ls $(@D)/lib/modules)
	@touch $@

$(PROGRAMS)/hip-runtime-amd/.ready: PIN := =6.3.3
$(PROGRAMS)/%/.ready:
	micromamba create --quiet --yes --prefix $(@D) --channel conda-forge $*$(PIN)
	@touch $@

$(VENV)-skypilot/.ready: $(READY)
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/python -m pip install --quiet --no-compile "torch==$(TORCH)"
	$(@D)/bin/python -m pip install --quiet --no-compile --editable ".[titan3,cpu,skypilot]" "skypilot[kubernetes]" \
		pytest pytest-timeout
	@touch $@

# An environment with the nightlies in front of its packages. Monarch's has a package "tests", which would hide ours.
# The target is never written, so each run upgrades them.
%-next/.newest: %/.ready
	$(PYTHON) -m venv $(@D)
	$(@D)/bin/python -m pip install --quiet --no-compile --no-deps --pre --upgrade torchft-nightly torchmonarch
	cd $(@D)/lib/python*/site-packages && rm -rf tests && \
		echo "import site; site.addsitedir('$$(echo $(abspath $*)/lib/python*/site-packages)')" > others.pth

# Without the extra "test", which would put a second Triton beside that of ROCm's torch.
$(VENV_GPU)/.ready: pyproject.toml setup.py | python
	@set -e; build=$(if $(wildcard $(AMD_DRIVER)),hip,cuda); \
	packages=$$($(PYTHON) -c "import torch; torch.version.$$build and print(torch.__path__[0] + '/..')" 2>/dev/null || true); \
	[ -n "$$packages$(TORCH_INDEX)" ] || [ $$build = cuda ] || { echo "AMD GPUs need torch for ROCm:" \
		"make check-gpu PYTHON=/a/python/with/it, or TORCH_INDEX=the index that pytorch.org names for ROCm" >&2; exit 1; }; \
	$(PYTHON) -m venv $(VENV_GPU); \
	if [ -n "$$packages" ]; then echo "$$packages" > $$(echo $(VENV_GPU)/lib/python*/site-packages)/machine.pth; \
	else $(VENV_GPU)/bin/python -m pip install --quiet "torch==$(TORCH)" $(TORCH_INDEX:%=--index-url %); fi
	$(VENV_GPU)/bin/python -m pip install --quiet --editable ".[float8,kernels]" hypothesis pytest pytest-timeout
	@touch $@

clean:  ## delete the environments and caches
	rm -rf .venv .venv-* build dist .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
