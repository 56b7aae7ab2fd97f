# Everything a fresh clone needs: `make demo`, `make test`. The environment is made on first use.

PYTHON ?= $(shell for python in python3 python3.11 python3.12 python3.13 python3.14; do \
	$$python -c 'import sys; sys.exit(sys.version_info < (3, 11))' 2>/dev/null && echo $$python && break; done)
# Installed before the package, whose own range leaves torch's build to the machine.
TORCH ?= 2.13.0
VENV ?= .venv
# The second environment, with TorchTitan 0.4.
TORCH4 ?= 2.16.0
VENV4 ?= $(VENV)-titan4
# The third: the first with PyPI's CUDA build of its torch, for test-nccl.
VENV_CUDA ?= $(VENV)-cuda
# The fourth, for check-gpu. It uses the torch of PYTHON if that is a build for GPUs, as in the vendors' images.
VENV_GPU ?= $(VENV)-gpu
# Otherwise it installs one from this package index. An AMD machine needs that of a build for ROCm.
TORCH_INDEX ?=
AMD_DRIVER ?= /dev/kfd
# Of soak and soak-simulation.
MINUTES ?= 10
# Of a measurement, as in: make bench-soak ARGUMENTS="--minutes 5"
ARGUMENTS ?=

# Many a container sets it. Then every process of the tests would compile torch's modules anew, for 20 s.
unexport PYTHONDONTWRITEBYTECODE

BIN := $(VENV)/bin
PYTEST := $(BIN)/python -m pytest
# A file's tests share what they need, so they stay in one process. In the order of their names: by default files with
# few tests come last, which are those that take long, and one process ends alone.
FILES := --dist loadfile --no-loadscope-reorder
PARALLEL := --numprocesses logical --maxprocesses 8 $(FILES)
READY := $(VENV)/.ready
# The same environment with only what the demo needs.
DEMO_READY := $(READY:%=%-demo)

.PHONY: demo test test-all test-rest test-quick test-unit test-installed test-parallelism check-gpu soak-simulation test-newest wheel lint \
	picture test-kubernetes kubernetes-programs test-titan4 types bench case-study soak venv clean test-nccl \
	test-nccl-titan3 test-nccl-titan4 soak-nccl types-titan3 types-titan4 test-skypilot test-next test-pip-lines

demo: $(DEMO_READY)
	$(BIN)/monarch-titan demo

# The README's picture, from a new run of the demo.
picture: $(READY)
	rm -rf build/picture
	$(BIN)/monarch-titan demo dump_folder=build/picture
	$(BIN)/python -m tests.bench.picture build/picture/events.jsonl .assets/demo.svg

# Tests with real processes two at a time: some of them count seconds.
test: $(READY)
	$(PYTEST) $(PARALLEL) -m "not slow" tests/unit
	$(PYTEST) --numprocesses 2 $(FILES) -m main_path tests/integration

test-all: test test-rest test-titan4 test-nccl

# What test leaves out on TorchTitan 0.3.
test-rest: $(READY)
	$(PYTEST) $(PARALLEL) -m slow tests/unit
	$(PYTEST) $(PARALLEL) tests/kernels
	$(PYTEST) --numprocesses 2 $(FILES) -m "not main_path" tests/integration

# Unit tests and one real run, in which a replica dies twice.
test-quick: $(READY)
	$(PYTEST) $(PARALLEL) -m "not slow" tests/unit
	$(PYTEST) tests/integration/test_methods.py -k after_the_last_committed_sample

test-unit: $(READY)
	$(PYTEST) $(PARALLEL) tests/unit

# The wheel in an empty environment, or another form of the package: make test-installed SOURCE=git+file://localhost$PWD
test-installed: $(if $(SOURCE),$(READY),wheel)
	MONARCH_TITAN_SOURCE="$(or $(SOURCE),$$(ls -t $(CURDIR)/dist/*.whl | head -n 1))" $(PYTEST) tests/installed/test_installed.py

test-pip-lines: $(READY)
	$(PYTEST) tests/installed/test_pip_lines.py

# The tests for TorchTitan 0.3 that also run on TorchTitan 0.4, except those that use flags, methods or fields of 0.3.
BOTH_VERSIONS := $(addprefix tests/integration/test_,muon.py published_run.py single_rank.py bucket.py::test_plan) \
	$(addprefix tests/unit/titan/test_,boundaries.py muon.py published_models.py routing.py titan.py tokenizer.py unknown_options.py weight_checks.py) \
	tests/unit/config/test_published_settings.py tests/unit/config/test_program.py tests/unit/test_released.py \
	$(addprefix --deselect=tests/unit/test_released.py::test_,old_flags_of_torchtitan methods[MonarchTrainer] torchtitans_debug)

# Some of these tests compare with TorchTitan 0.3, or continue its checkpoints.
test-titan4: $(READY) $(VENV4)/.ready
	MONARCH_TITAN_PYTHON3=$(abspath $(BIN))/python $(VENV4)/bin/python -m pytest --numprocesses 2 $(FILES) \
		tests/titan4 $(BOTH_VERSIONS)

# Torch's NCCL backend and NCCL's own library, on a stand-in for CUDA: see tests/cuda.
test-nccl: test-nccl-titan3 test-nccl-titan4

test-nccl-titan3: $(VENV_CUDA)/.ready
	$(VENV_CUDA)/bin/python -m pytest tests/cuda

test-nccl-titan4: $(VENV4)/.ready
	$(VENV4)/bin/python -m pytest tests/cuda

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
	$(BIN)/python -m tests.soak --minutes $(MINUTES) $(ARGUMENTS)

# 500 random failures within sums over NCCL, on each torch. Others with ARGUMENTS="--seed 1 --count 50".
soak-nccl: $(VENV_CUDA)/.ready $(VENV4)/.ready
	$(VENV_CUDA)/bin/python -m tests.cuda.failures $(ARGUMENTS)
	$(VENV4)/bin/python -m tests.cuda.failures $(ARGUMENTS)

soak-simulation: $(READY)
	$(BIN)/python -m tests.simulation --minutes $(MINUTES)

# The newest release of each dependency, whatever its range, and which tests it breaks.
test-newest:
	$(MAKE) VENV=.venv-newest venv
	.venv-newest/bin/python -m tests.newest $(ARGUMENTS); releases=$$?; \
		$(MAKE) VENV=.venv-newest test-next && exit $$releases

# The nightlies of TorchFT and Monarch: hosts over TLS, older checkpoints, open ports, NCCL and random failures.
test-next: $(VENV)-next/.newest $(VENV4)-next/.newest
	$(VENV)-next/bin/python -m pytest $(addprefix tests/integration/test_,hosts.py released.py strangers.py stop.py)
	$(VENV4)-next/bin/python -m pytest tests/cuda
	$(VENV)-next/bin/python -m tests.soak --minutes $(MINUTES)

# With kernels for GPUs, which other installations compile on first use.
wheel: $(READY)
	$(BIN)/python -m build --wheel --config-setting gpus=all --outdir dist .

lint: $(READY)
	$(BIN)/ruff check
	$(BIN)/ruff check --preview --select PLW1514  # no file is read in whatever encoding the machine has
	$(BIN)/ruff format --check
	$(BIN)/codespell

# Against the real types of each TorchTitan.
types: types-titan3 types-titan4

types-titan3: $(READY)
	$(BIN)/pyrefly check --python-interpreter-path $(BIN)/python

types-titan4: $(VENV4)/.ready
	$(BIN)/pyrefly check --config tests/titan4/types/pyrefly.toml --python-interpreter-path $(VENV4)/bin/python

# All measurements, which take most of a day, or one of them: bench-healing is tests/bench/healing.py.
bench: $(READY)
	$(BIN)/python -m tests.bench

bench-%: $(READY)
	$(BIN)/python -m tests.bench.$(subst -,_,$*) $(ARGUMENTS)

case-study: %: bench-%

venv: $(READY)

# Installing builds the CPU library from the kernels. Nothing is compiled to bytecode: Python does that when it imports,
# and all of it would take longer than the rest of the installation.
$(DEMO_READY): EXTRAS := cpu
$(READY): EXTRAS := dev,test
$(DEMO_READY) $(READY): pyproject.toml setup.py $(wildcard kernels/*.* kernels/*/*.*)
	@$(or $(PYTHON),false) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || \
		{ echo "monarch_titan needs Python 3.11 or newer: make PYTHON=/path/to/python3" >&2; exit 1; }
	$(PYTHON) -m venv $(VENV)
	$(BIN)/python -m pip install --quiet --no-compile "torch==$(TORCH)"
	$(BIN)/python -m pip install --quiet --no-compile --editable ".[$(EXTRAS),titan3]"
	@touch $(DEMO_READY) $@

$(VENV4)/.ready: $(READY)
	$(PYTHON) -m venv $(VENV4)
	$(VENV4)/bin/python -m pip install --quiet --no-compile "torch==$(TORCH4)" --editable ".[titan4,cpu,float8,flux,s3]" \
		"huggingface-hub<2" pytest pytest-timeout pytest-xdist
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

# With three signs, pip takes no build with a suffix, such as +cpu.
$(VENV_CUDA)/.ready: $(READY)
	$(PYTHON) -m venv $(VENV_CUDA)
	$(VENV_CUDA)/bin/python -m pip install --quiet --no-compile "torch===$(TORCH)"
	$(VENV_CUDA)/bin/python -m pip install --quiet --no-compile --editable ".[titan3,float8]" pytest pytest-timeout
	@touch $@

# Without the extra "test", which would put a second Triton beside that of ROCm's torch.
$(VENV_GPU)/.ready: pyproject.toml setup.py
	@set -e; build=$(if $(wildcard $(AMD_DRIVER)),hip,cuda); \
	packages=$$($(PYTHON) -c "import torch; torch.version.$$build and print(torch.__path__[0] + '/..')" 2>/dev/null || true); \
	[ -n "$$packages$(TORCH_INDEX)" ] || [ $$build = cuda ] || { echo "AMD GPUs need torch for ROCm:" \
		"make check-gpu PYTHON=/a/python/with/it, or TORCH_INDEX=the index that pytorch.org names for ROCm" >&2; exit 1; }; \
	$(PYTHON) -m venv $(VENV_GPU); \
	if [ -n "$$packages" ]; then echo "$$packages" > $$(echo $(VENV_GPU)/lib/python*/site-packages)/machine.pth; \
	else $(VENV_GPU)/bin/python -m pip install --quiet "torch==$(TORCH)" $(TORCH_INDEX:%=--index-url %); fi
	titan=$$($(VENV_GPU)/bin/python -c "import torch; print('titan3' if torch.__version__ < '2.15.0.dev0' else 'titan4')"); \
	$(VENV_GPU)/bin/python -m pip install --quiet --editable ".[float8,kernels,$$titan]" hypothesis pytest pytest-timeout
	@touch $@

clean:
	rm -rf .venv .venv-* build dist .pytest_cache .ruff_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
