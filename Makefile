# Everything a fresh clone needs: `make demo`, `make test`, `make help`. The environment is made on first use.

# Monarch 0.7 and TorchFT 0.2 have no wheels for Python 3.14.
IS_SUPPORTED := -c 'import sys; sys.exit(not (3, 11) <= sys.version_info < (3, 14))'
ifeq ($(origin PYTHON),undefined)
PYTHON := $(shell for python in python3 python3.11 python3.12 python3.13; do \
	$$python $(IS_SUPPORTED) 2>/dev/null && echo $$python && break; done)
endif
# A fact from the table of TorchTitan's releases.
TABLE := $(dir $(lastword $(MAKEFILE_LIST)))monarch_titan/installation/titan_releases.py
release = $(shell $(or $(PYTHON),python3) -c "import runpy; exec('print($1)', runpy.run_path('$(TABLE)'))")
RELEASES := $(addprefix 0.,$(call release,*BY_MINOR))
DEFAULT := 0.$(call release,DEFAULT.minor)
ADAPTERS := $(sort $(call release,*(each.adapter for each in RELEASES)))
OTHERS := $(filter-out $(DEFAULT),$(RELEASES))
# The release on which a target runs, as in: make test TITAN=0.5
TITAN ?= $(DEFAULT)
$(if $(filter $(TITAN),$(RELEASES)),,$(error TITAN must be one of $(RELEASES), got $(TITAN)))
minor = $(1:0.%=%)
row = $(call release,BY_MINOR[$(call minor,$1)].$2)
# The torch of a release's environment. TORCH=2.15.0 replaces that of TITAN.
torch = $(or $(and $(filter $1,$(TITAN)),$(TORCH)),$(call row,$1,tested_torch))
# The environment of the default release. The others are beside it, such as .venv-0.5.
VENV ?= .venv
environment = $(VENV)$(if $(filter $1,$(DEFAULT)),,-$1)
TITAN_VENV := $(call environment,$(TITAN))
# Some tests compare two releases, or move a run between them.
$(foreach each,$(RELEASES),$(eval export MONARCH_TITAN_PYTHON$(call minor,$(each)) := $(abspath $(call environment,$(each)))/bin/python))
# For the targets that need a GPU. It uses the torch of PYTHON if that is a build for GPUs, as in the vendors' images.
VENV_GPU ?= $(TITAN_VENV)-gpu
# Otherwise it installs one from this package index. An AMD machine needs that of a build for ROCm.
TORCH_INDEX ?=
# Unless TITAN is given, pip chooses the release for that torch.
ifneq ($(origin TITAN),file)
GPU_TITAN := ,titan$(call minor,$(TITAN))
endif
# Of test-gpu and bench-gpu. With "stand-in" they need no GPU, and run at a small size.
GPU := real
$(if $(filter $(GPU),real stand-in),,$(error GPU must be real or stand-in, got $(GPU)))
GPU_VENV := $(if $(filter real,$(GPU)),$(VENV_GPU),$(TITAN_VENV)-cuda)
AMD_DRIVER ?= /dev/kfd
# Of soak and soak-simulation.
MINUTES ?= 10
# Of a measurement, as in: make bench-compare ARGUMENTS=recovery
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

BIN := $(TITAN_VENV)/bin
# Of the linters and the type checker.
TOOLS := $(VENV)/bin
PYTEST := $(BIN)/python -m pytest
# A file's tests share what they need, so they stay in one process. In the order of their names: by default files with
# few tests come last, which are those that take long, and one process ends alone.
FILES := --dist loadfile --no-loadscope-reorder
PARALLEL := --numprocesses logical --maxprocesses 8 $(FILES)
# The stages of real runs have two at a time, because some of them count seconds.
IN_PAIRS := --numprocesses 2 $(FILES)
# The real run of test.
MAIN_PATH := tests/integration/test_faults.py
READY := $(TITAN_VENV)/.ready
# With those of the earlier releases, whose runs and numbers some tests continue or compare. CI leaves that to test-others.
WITH_EARLIER := $(foreach each,$(call release,*(each for each in BY_MINOR if each <= $(call minor,$(TITAN)))), \
	$(call environment,0.$(each))/.ready)
ifeq ($(RUNS) $(TITAN),ci $(DEFAULT))
WITH_EARLIER := $(READY)
endif
# The default environment with only what the demo needs.
DEMO_READY := $(if $(filter $(TITAN),$(DEFAULT)),$(READY:%=%-demo),$(READY))

.PHONY: help demo test test-all test-slow test-runs test-others test-adapter test-installed check-gpu \
	soak-simulation test-newest wheel lint picture test-kubernetes kubernetes-programs types bench soak venv \
	clean test-nccl soak-nccl test-skypilot test-next test-pip-lines test-kernels test-recipes environments programs \
	constraints python soak-histories test-histories test-oldest-torch test-gpu bench-gpu

demo: $(DEMO_READY)  ## train 3 small replicas, and kill one process
	$(BIN)/monarch-titan demo

help:
	@sed -En 's/^([a-z-]+):.*## (.*)/make \1\t\2/p' $(firstword $(MAKEFILE_LIST)) | expand -t 22
	@printf '\nMore targets are in docs/contributing/tests.md and simulators.md.\n'

# The README's picture, from a new run of the demo.
picture: $(READY)
	rm -rf build/picture
	$(BIN)/monarch-titan demo dump_folder=build/picture
	$(BIN)/python -m tests.bench.picture build/picture/events.jsonl .assets/demo.svg

test: $(READY)  ## the quick unit tests and a real run with seven faults, about 10 minutes on 2 slow cores
	$(PYTEST) $(PARALLEL) -m "not slow" $(MAIN_PATH) tests/unit

# Outside CI, a test may be skipped for any reason.
test-all: export MONARCH_TITAN_EXPECTED_SKIPS ?= .
test-all:  ## the gate of CI and then all other tests
	RUNS=ci TITAN=$(TITAN) .ci/run; gate=$$?; RUNS=rest TITAN=$(TITAN) .ci/run && exit $$gate

# The simulated histories take longest and have the most tests, so here the order by that number is the better one.
test-slow: $(WITH_EARLIER)
	$(PYTEST) $(PARALLEL) --loadscope-reorder --runs=$(RUNS) -m slow tests/unit

test-histories: $(READY)  ## simulated failures, after a change of the controller or of training
	$(BIN)/python -m tests.simulators.histories $(if $(filter rest,$(RUNS)),--planted --first 0 --count 6,--first 54 --count 6)

test-kernels: $(READY)
	$(PYTEST) $(PARALLEL) --runs=$(RUNS) tests/kernels

# The real runs that test leaves out.
test-runs: $(WITH_EARLIER) kubernetes-programs
	$(PYTEST) $(IN_PAIRS) --runs=$(RUNS) --ignore $(MAIN_PATH) tests/integration

# What CI runs on each release but the default.
test-others: $(OTHERS:%=test-adapter-%)

# The release's oldest torch, if its own environment has a newer one. The vendors' images have that of the default release.
OLDEST_TORCH = $(call row,$(TITAN),oldest_torch).0
test-oldest-torch:
	[ $(OLDEST_TORCH) = $(call torch,$(TITAN)) ] || \
		$(MAKE) --keep-going VENV=.venv-torch$(OLDEST_TORCH) TORCH=$(OLDEST_TORCH) RUNS=ci test-adapter test-nccl

test-adapter-%:
	$(MAKE) TITAN=$* TORCH= test-adapter

test-adapter: $(WITH_EARLIER)
	$(PYTEST) $(IN_PAIRS) -m "not not_in_ci" $(MAIN_PATH) tests/unit/titan/$(call row,$(TITAN),adapter)

# The wheel in an empty environment, or another form of the package: make test-installed SOURCE=git+file://localhost$PWD
test-installed: $(if $(SOURCE),$(READY),wheel)
	MONARCH_TITAN_SOURCE="$(or $(SOURCE),$$(ls -t $(CURDIR)/dist/*.whl | head -n 1))" $(PYTEST) tests/installed/test_installed.py

test-pip-lines: $(READY)
	$(PYTEST) tests/installed/test_pip_lines.py

# Torch's NCCL backend and NCCL's own library on a stand-in for CUDA; the GPU recipes on it, as on AMD's MI325X.
test-nccl test-recipes: $(TITAN_VENV)-cuda/.ready
	$(TITAN_VENV)-cuda/bin/python -m pytest --runs=$(RUNS) $(ON_STAND_IN)
test-nccl: ON_STAND_IN := tests/gpu/nccl tests/gpu/one_gpu
test-recipes: ON_STAND_IN := tests/gpu/recipes

# A real cluster in namespaces. It needs root, cgroup v1, micromamba and apt-get, and says so where it lacks them.
test-kubernetes: kubernetes-programs
	$(PYTEST) -rs tests/integration/test_kubernetes.py

# Real SkyPilot on that cluster.
test-skypilot: kubernetes-programs $(TITAN_VENV)-skypilot/.ready
	$(TITAN_VENV)-skypilot/bin/python -m tests.support.clusters.skypilot
	$(TITAN_VENV)-skypilot/bin/python -m pytest -rs tests/skypilot

kubernetes-programs: $(READY)
	$(BIN)/python -m tests.support.clusters.kubernetes

test-gpu: $(GPU_VENV)/.ready  ## the FP8 kernels, and runs through failures, on one GPU; the logs stay in build/test-gpu
	mkdir -p build
	$(if $(filter real,$(GPU)),MONARCH_TITAN_TEST_GPU=1) $(GPU_VENV)/bin/python -m pytest --verbose --basetemp build/test-gpu \
		--numprocesses auto --maxprocesses 5 --maxschedchunk 1 -m gpu tests/gpu/one_gpu $(ARGUMENTS)

bench-gpu: $(GPU_VENV)/.ready
	$(GPU_VENV)/bin/python $(if $(filter real,$(GPU)),,-m tests.simulators.cuda) -m tests.bench.gpu $(ARGUMENTS)

check-gpu: $(VENV_GPU)/.ready
	$(VENV_GPU)/bin/monarch-titan check --table

# Random failures against the real trainers. Replay one seed with ARGUMENTS="--first SEED --count 1".
soak: $(READY)
	$(BIN)/python -m tests.simulators.soak --minutes $(MINUTES) $(ARGUMENTS)

# 500 random failures within sums over NCCL. Others with ARGUMENTS="--seed 1 --count 50".
soak-nccl: $(TITAN_VENV)-cuda/.ready
	$(TITAN_VENV)-cuda/bin/python -m tests.support.nccl.failures $(ARGUMENTS)

soak-simulation: $(READY)
	$(BIN)/python -m tests.simulators.histories --minutes $(MINUTES) $(ARGUMENTS)

soak-histories: $(READY)
	MONARCH_TITAN_HISTORIES=1000 $(PYTEST) --numprocesses logical --maxprocesses 8 tests/unit/checkpoints/test_histories.py

# The newest release of each dependency, whatever its range, and which tests it breaks.
test-newest:
	$(MAKE) VENV=.venv-newest CONSTRAINTS= venv
	$(TITAN_VENV:$(VENV)%=.venv-newest%)/bin/python -m tests.tools.newest $(ARGUMENTS); releases=$$?; \
		$(MAKE) VENV=.venv-newest CONSTRAINTS= test-next && exit $$releases

# The nightlies of TorchFT and Monarch: hosts over TLS, older checkpoints, open ports, NCCL and random failures.
test-next: $(TITAN_VENV)-cuda-next/.newest
	$(<D)/bin/python -m pytest $(addprefix tests/integration/test_,hosts.py released.py strangers.py stop.py)
	$(<D)/bin/python -m pytest tests/gpu/nccl
	$(<D)/bin/python -m tests.simulators.soak --minutes $(MINUTES)

# With kernels for GPUs, which other installations compile on first use. It takes turns with the environments' builds.
wheel: $(READY)
	flock setup.py $(BIN)/python -m build --wheel --config-setting gpus=all --outdir dist .

lint: $(VENV)/.ready  ## ruff and codespell
	$(TOOLS)/python -m pip check
	$(TOOLS)/ruff check
	$(TOOLS)/ruff check --preview --select PLW1514  # no file is read in whatever encoding the machine has
	$(TOOLS)/ruff format --check
	$(TOOLS)/codespell
	$(if $(wildcard $(PROGRAMS)/actionlint),$(PROGRAMS)/actionlint/bin/actionlint,@echo "make programs installs actionlint")

# An adapter is written for its first release, and finds the names of later ones when it runs.
types: $(ADAPTERS:%=types-%)  ## the type checker, for each adapter to TorchTitan

$(foreach each,$(ADAPTERS),$(eval types-$(each): $(call environment,$(each:v%=0.%))/.ready))
types-v%: $(VENV)/.ready
	$(TOOLS)/pyrefly check $(addprefix --config ,$(wildcard tests/tools/types_v$*/pyrefly.toml)) \
		--python-interpreter-path $(call environment,0.$*)/bin/python

# All measurements, which take hours, or one of them: bench-month is tests/bench/month.py.
bench: $(READY)
	$(BIN)/python -m tests.bench

bench-%: $(READY)
	$(BIN)/python -m tests.bench.$(subst -,_,$*) $(ARGUMENTS)

venv: $(READY)  ## install the package and its tools into .venv

python:
	@$(or $(PYTHON),false) $(IS_SUPPORTED) || \
		{ echo "monarch_titan needs Python 3.11, 3.12 or 3.13: make PYTHON=/path/to/python3" >&2; exit 1; }

environments: $(VENV)/.ready $(OTHERS:%=$(VENV)-%/.ready)

# Nothing is compiled to bytecode: Python does that when it imports, and all of it would take longer than the rest.
PIP = $(@D)/bin/python -m pip install --quiet --no-compile
SOURCES := pyproject.toml setup.py $(wildcard kernels/*.* kernels/*/*.* $(CONSTRAINTS:%=%/*.txt))
# The file with a release's tested packages.
pins = $(CONSTRAINTS:%=%/titan$(call minor,$1).txt)
# The installed versions, except those that depend on the machine's build of torch.
FREEZE := bin/python -m pip freeze --exclude-editable | grep -vE '^(torch=|triton=|nvidia-|cuda-)'

# Torch comes before the package, which leaves its build to the machine. The demo needs only some of the pinned packages.
$(VENV)/.ready-demo: EXTRAS := cpu
$(VENV)/.ready: EXTRAS := dev,test
$(VENV)/.ready $(VENV)/.ready-demo: $(SOURCES) | python
	$(PYTHON) -m venv $(@D)
	$(PIP) $(addprefix --constraint ,$(call pins,$(DEFAULT))) "torch==$(call torch,$(DEFAULT))"
	$(if $(filter %-demo,$@),,$(foreach file,$(call pins,$(DEFAULT)),$(PIP) --no-deps --requirement $(file)))
	flock setup.py $(PIP) $(addprefix --constraint ,$(call pins,$(DEFAULT))) \
		--editable ".[titan$(call minor,$(DEFAULT)),$(EXTRAS)]"
	@touch $@ $(@D)/.ready-demo

# Makes an environment of hard links to the packages of another. pip replaces a file, and never writes into one.
define link
	$(PYTHON) -m venv --clear --without-pip $(@D)
	cp --archive --link $(<D)/lib $(@D)
	for name in monarch-titan torchrun; do \
		sed 's|$(abspath $(<D))/|$(abspath $(@D))/|' $(<D)/bin/$$name | install /dev/stdin $(@D)/bin/$$name; done
endef

# Another release gets exactly its pinned packages, even if pip cannot resolve them: see docs/reference/torchtitan.md.
$(OTHERS:%=$(VENV)-%/.ready): $(VENV)-%/.ready: $(VENV)/.ready
	$(link)
	$(PIP) "torch==$(call torch,$*)"
ifneq ($(CONSTRAINTS),)
	$(@D)/$(FREEZE) | grep -vxFf $(call pins,$*) | cut -d= -f1 | xargs -r $(@D)/bin/python -m pip uninstall --quiet --yes
	$(PIP) --no-deps --requirement $(call pins,$*)
else
	$(PIP) "torchtitan==$(call row,$*,version)"
endif
	@touch $@

# With PyPI's CUDA build of its torch. With three signs, pip takes no build with a suffix, such as +cpu.
$(TITAN_VENV)-cuda/.ready: $(READY)
	$(link)
	$(PIP) "torch===$(call torch,$(TITAN))"
	@touch $@

# For newer versions, or for a new release whose pins pip finds: make clean constraints CONSTRAINTS=
constraints: $(READY)
	$(TITAN_VENV)/$(FREEZE) > .ci/constraints/titan$(call minor,$(TITAN)).txt

# The programs from conda-forge that tests need.
programs: $(foreach name,actionlint apptainer hip-runtime-amd seaweedfs,$(PROGRAMS)/$(name)/.ready)

# They take turns, because a micromamba can fail while another one rewrites the cache of the channel's index.
$(PROGRAMS)/hip-runtime-amd/.ready: PIN := =6.3.3
$(PROGRAMS)/%/.ready:
	flock Makefile micromamba create --quiet --yes --prefix $(@D) --channel conda-forge $*$(PIN)
	@touch $@

$(TITAN_VENV)-skypilot/.ready: $(READY)
	$(link)
	$(PIP) "skypilot[kubernetes]$(shell sed -En 's/^skypilot = ."skypilot(.*)".$$/\1/p' pyproject.toml)"
	@touch $@

# An environment with the nightlies in front of its packages. Monarch's has a package "tests", which would hide ours.
# The target is never written, so each run upgrades them.
%-next/.newest: %/.ready
	$(PYTHON) -m venv $(@D)
	$(PIP) --no-deps --pre --upgrade torchft-nightly torchmonarch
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
	else $(VENV_GPU)/bin/python -m pip install --quiet "torch==$(call torch,$(TITAN))" $(TORCH_INDEX:%=--index-url %); fi
	$(VENV_GPU)/bin/python -m pip install --quiet --editable ".[float8,kernels$(GPU_TITAN)]" hypothesis pytest pytest-timeout pytest-xdist
	@touch $@

clean:  ## delete the environments and caches
	rm -rf .venv .venv-* build dist .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
