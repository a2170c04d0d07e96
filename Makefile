# The targets that people and CI call. `make` lists them. They need only Python, make and git.
# Only Ray holds .python-version back: it has no build for a newer Python.
PYTHON_VERSION := $(shell cat .python-version)
PYTHON ?= python$(PYTHON_VERSION)
VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check --no-compile --constraint constraints.txt

# Tests start hundreds of processes, and each would otherwise recompile every module.
export PYTHONDONTWRITEBYTECODE :=

.DEFAULT_GOAL := help
.PHONY: help setup programs check test search test-and-search nightly slow-tests demo bench bench-rivals bench-worker bench-tasks bench-round bench-memory load load-growth soak picture rank-collapse theorem proto docs site sbom compose-test clean fuzz kills takeovers hunt flips histories test-deepspeed test-stand-in-gpu test-versions test-rivals

help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "  make %-18s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

setup: $(INSTALLED)  ## create .venv with all dependencies (reruns when the pins change)

# Half of the installed code. Python compiles the few of these modules that it needs when it first imports them.
RARELY_IMPORTED := /tests/|/site-packages/(transformers/models|torch/testing|ray|moto|mlflow|databricks|fontTools|chardet|mypyc?|lm_eval|pip|coreweave_evaluations|sympy/physics|torch/(onnx|_vendor))/
COMPILE := $(BIN)/python -m compileall -q -x '$(RARELY_IMPORTED)'

# torch comes first and pinned: a loose requirement would let pip look at several builds of gigabytes each.
# pip compiles one module after the other, and that is half of the work here; compileall does it on every core,
# and begins with torch while pip resolves the rest.
$(INSTALLED): pyproject.toml constraints.txt .python-version
	@command -v $(PYTHON) >/dev/null || { echo "There is no $(PYTHON). Install Python $(PYTHON_VERSION), or name it: make setup PYTHON=/path/to/python" >&2; exit 1; }
	@$(PYTHON) --version | grep -qF 'Python $(PYTHON_VERSION).' || { echo "$(PYTHON) is $$($(PYTHON) --version 2>&1); Python $(PYTHON_VERSION) is needed. Name it: make setup PYTHON=/path/to/python" >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' 2>/dev/null || { echo "$(PYTHON) cannot make virtual environments. On Debian or Ubuntu: apt-get install python$(PYTHON_VERSION)-venv" >&2; exit 1; }
	@echo "Making $(VENV) and installing into it (some minutes the first time): torch ..."
	@$(VENV)/bin/python --version 2>/dev/null | grep -qF 'Python $(PYTHON_VERSION).' || $(PYTHON) -m venv --clear $(VENV)
	@$(PIP_INSTALL) --upgrade pip
	@$(PIP_INSTALL) torch
	@echo "... transformers, PEFT and the rest ..."
	@$(COMPILE) $(VENV)/lib/*/site-packages/torch $(VENV)/lib/*/site-packages/sympy >/dev/null & trap wait EXIT; \
	  $(PIP_INSTALL) --editable '.[science,dicom,speech,quantized,evaluation,tracking,postgres,store]' --group dev
	@$(PIP_INSTALL) --no-deps sacroml==2.0.1  # the reference for the leakage test's metrics, which need only scikit-learn
	@$(BIN)/python -c 'import sys; sys.path.insert(0, "proto"); import generate; generate.install_generator()'
	@echo "... compiling ..."
	@$(COMPILE) -j 0 $(VENV)/lib >/dev/null || true  # a few packages bring templates that are no Python
	@touch $@

# `make check` runs these tests, so the tiers below omit them.
CHECKS := tests/test_architecture.py tests/test_wire.py tests/test_generated_code.py tests/test_docs.py
check: setup  ## formatting, lint, types, generated code, import rules, docs and a strict site build
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy --strict
	$(BIN)/python -m pytest -q $(CHECKS) $(PYTEST)
	$(MAKE) --no-print-directory site

programs:  ## install the programs that the tests need, such as Chromium and PostgreSQL, or say which are missing
	@.ci/install

# One process per core, at most four. JOBS=0 uses a single process. Each tier records its durations in RECORDS.
JOBS ?= logical
RECORDS ?= runs/tests
RUN_TIER = PATH="$$PATH:$(CURDIR)/.tools/bin" $(BIN)/python -m pytest --numprocesses $(JOBS) --maxprocesses 4 \
  --dist loadfile --no-loadscope-reorder $(addprefix --ignore=,$(CHECKS)) --record="$(RECORDS)/$@.jsonl"
test: setup  ## the quick tests, without a GPU or Docker: make test JOBS=2
	$(RUN_TIER) -m "not search and not nightly and not rivals" --in-memory --slowest-files 10 $(PYTEST)

search: setup  ## the long tests that CI runs: whole federations, a kill at every step, the fault matrix, the listed slow tests
	$(RUN_TIER) -m "search and not nightly" --in-memory --slowest-files 20 $(PYTEST)

test-and-search: setup  ## both in one run, as in CI, which collects the tests and loads the fork servers only once
	$(RUN_TIER) -m "not nightly and not rivals" --in-memory --slowest-files 30 $(PYTEST)

nightly: setup  ## the tests that CI omits; resumes an interrupted run: make nightly FILES=tests/scenarios/test_kills.py
	@.ci/install nightly
	$(RUN_TIER) -m nightly --resume --strict-skips $(PYTEST) $(FILES)

slow-tests: setup  ## move a run's slow tests to the longer tiers: make slow-tests RECORD=runs/tests/test-and-search.jsonl
	$(BIN)/python tests/slow_tests.py $(or $(RECORD),$(RECORDS)/test.jsonl)

test-versions: setup  ## the oldest and the newest libraries that pyproject.toml allows, and the torch of old GPUs, each in its own environment
	$(BIN)/python tests/versions.py

# In a folder of its own: transformers, accelerate and trl import it wherever they find it. Its build wants setuptools and torch.
DEEPSPEED := .venv-deepspeed
$(DEEPSPEED): pyproject.toml constraints.txt | $(INSTALLED)
	@rm -rf $@
	@$(PIP_INSTALL) --no-build-isolation --no-deps --target $@ deepspeed==0.19.8 einops==0.8.2 hjson==3.1.0 msgpack==1.2.4 ninja==1.13.2 py-cpuinfo==9.0.0

test-deepspeed: $(DEEPSPEED)  ## the DeepSpeed ZeRO-3 tests, with DeepSpeed in its own folder, a few minutes
	PYTHONPATH=$(CURDIR)/$(DEEPSPEED) $(BIN)/python -m pytest -n 0 tests/unit/test_zero3.py tests/integration/test_group_launch_files.py

# torch's CPU build from conda-forge, with all other libraries from .venv. PyPI's build registers itself as CUDA.
CPU_TORCH := .venv-cpu-torch
$(CPU_TORCH): | $(INSTALLED)
	micromamba create --yes --quiet --prefix $(CURDIR)/$@ --channel conda-forge python=$(PYTHON_VERSION) 'pytorch=*=cpu_mkl*'
	echo "import site; site.addsitedir('$(CURDIR)/$(VENV)/lib/python$(PYTHON_VERSION)/site-packages')" \
	  > $@/lib/python$(PYTHON_VERSION)/site-packages/project.pth

# Emulates CUDA tensors in main memory: values are real, and mixing devices or filling a GPU raises an error.
ON_STAND_IN := OMP_NUM_THREADS=1 USE_HUB_KERNELS=NO PYTHONPATH=$(CURDIR)/tests/stand_in_gpu/site $(CPU_TORCH)/bin/python
test-stand-in-gpu: $(CPU_TORCH)  ## tests/gpu on two emulated GPUs (needs g++ and micromamba), about fifteen minutes
	$(CPU_TORCH)/bin/python tests/stand_in_gpu/build.py
	memory=$$(mktemp) && trap "rm -f $$memory" EXIT && STAND_IN_MEMORY=$$memory STAND_IN_GPUS=16000,8000 \
	  $(ON_STAND_IN) -m pytest -n 0 -m gpu tests/gpu $(PYTEST)

bench-memory: $(CPU_TORCH)  ## GPU memory with offloading, on an emulated GPU (needs g++ and micromamba), compared with `raflora plan`
	$(CPU_TORCH)/bin/python tests/stand_in_gpu/build.py
	STAND_IN_GPUS=16000 $(ON_STAND_IN) -m benchmarks.gpu_memory --out docs/results/gpu-memory.csv

demo: setup  ## a real federation of five workers on this machine, a minute or two
	$(BIN)/raflora demo

fuzz: setup  ## fuzz uploads and requests: make fuzz SEED=1 MUTANTS=1000000 REQUESTS=20000, or SEED=1 REPLAY=4711
	PYTHONPATH=tests $(BIN)/python -m faults.fuzz_codec --seed $(or $(SEED),1) --mutants $(or $(MUTANTS),100000) $(if $(REPLAY),--replay $(REPLAY))
	$(if $(REPLAY),,PYTHONPATH=tests $(BIN)/python -m faults.fuzz_requests --seed $(or $(SEED),1) --requests $(or $(REQUESTS),5000))

kills: setup  ## kill -9 at seeded steps, compared with an undisturbed run: make kills SEED=7 KILLS=1000
	PYTHONPATH=tests $(BIN)/python -m faults.command --seed $(or $(SEED),7) --kills $(or $(KILLS),1000) --format $(or $(FORMAT),table)

takeovers: setup  ## failover between two coordinators that are killed, suspended and partitioned (needs PostgreSQL): make takeovers SEED=7 TROUBLES=200
	PYTHONPATH=tests $(BIN)/python -m faults.failover --seed $(or $(SEED),7) --troubles $(or $(TROUBLES),200)

flips: setup  ## corrupt one byte of a stopped coordinator's state at a time: make flips SEED=7 TRIALS=1000
	PYTHONPATH=.:tests $(BIN)/python -m faults.flip_bytes --seed $(or $(SEED),7) --trials $(or $(TRIALS),1000)

histories: setup  ## more random histories than CI runs, checked against the models: make histories SEED=1 EXAMPLES=2000
	RAFLORA_TEST_HISTORIES=$(or $(EXAMPLES),2000) $(BIN)/python -m pytest -q --hypothesis-seed=$(or $(SEED),1) \
	  tests/scenarios/test_random_histories.py tests/scenarios/test_random_evaluations.py

hunt: setup  ## how many seeded kills find each planted bug: make hunt SEED=99
	PYTHONPATH=tests $(BIN)/python -m faults.hunt --seed $(or $(SEED),99)

# The BLAS of both sides gets one thread: multithreaded ratios are unreliable on a busy machine.
bench: setup  ## aggregation, transfer and rounds, compared with other systems, under fifteen minutes: make bench ONLY=rounds:empty
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks $(if $(ONLY),--only $(ONLY)) $(BENCH)

test-rivals: bench-rivals  ## the examples inside Flower and NVIDIA FLARE, two minutes
	$(BIN)/python -m pytest -n 0 -m rivals tests/rivals

bench-rivals: setup  ## only create .venv-rivals, in which Flower, NVIDIA FLARE and chorus are measured (`make bench` does it, too)
	$(BIN)/python -m benchmarks.rivals

bench-worker: setup  ## a worker's training step against a bare PEFT loop, on the CPU, about a minute
	$(BIN)/python -m benchmarks.worker_step

bench-tasks: setup  ## a training step of five more tasks against bare transformers or trl, on the CPU, about half an hour
	OMP_NUM_THREADS=1 $(BIN)/python -m benchmarks.task_step

bench-round: setup  ## a round's overhead besides training, on the CPU, about a minute
	$(BIN)/python -m benchmarks.worker_round

load: setup  ## many and large clients against a real coordinator: memory, file descriptors, timeouts (Linux, about ten minutes)
	$(BIN)/python -m benchmarks.load.uploads
	$(BIN)/python -m benchmarks.load.stalled
	$(BIN)/python -m benchmarks.load.idle

load-growth: setup  ## how a round's cost grows with clients, ranks and modules, about ten minutes (Linux)
	$(BIN)/python -m benchmarks.load.growth

soak: setup  ## a soak test with seeded faults that checks for leaks: make soak MINUTES=60 SEED=1
	mkdir -p runs
	$(BIN)/python -m benchmarks.load.soak --minutes $(or $(MINUTES),60) --seed $(or $(SEED),1) --figure runs/soak.png

picture: setup  ## redraw the energy plot from the last demo's results
	$(BIN)/python -m benchmarks.collapse_picture runs/demo/results.json docs/images/energy.png

rank-collapse: setup  ## BANKING77 with 40 clients, about five minutes: make rank-collapse RAFLORA_DATA=/folder/with/banking77
	$(BIN)/raflora compare rank-collapse $(if $(RAFLORA_DATA),--data $(RAFLORA_DATA))

theorem: setup  ## theorem 4.4 of the paper, measured, about two minutes
	$(BIN)/python -m benchmarks.theorem --figure docs/images/theorem.png

proto: setup  ## regenerate the protobuf code after a .proto file changes
	$(BIN)/python proto/generate.py

docs: setup  ## regenerate the reference pages in docs/
	$(BIN)/python docs/generate.py

site: setup  ## build the documentation site into site/; any warning is an error
	NO_MKDOCS_2_WARNING=1 $(BIN)/mkdocs build --strict
	@echo "Open site/index.html, or serve it with search: $(BIN)/mkdocs serve"

# The tool has its own environment, so that the bill lists only what a site or a coordinator installs.
SBOM ?= dist/raflora.cdx.json
EXTRAS ?= worker
sbom:  ## a CycloneDX bill of materials of a fresh installation, or of an existing one: make sbom EXTRAS=worker, or OF=/opt/raflora
	@mkdir -p $(dir $(SBOM))
	work=$$(mktemp -d) && trap 'rm -rf "$$work"' EXIT && $(PYTHON) -m venv "$$work/tool" \
	  && "$$work/tool/bin/pip" install --quiet --no-compile cyclonedx-bom==7.5.0 \
	  $(if $(OF),,&& $(PYTHON) -m venv "$$work/site" && "$$work/site/bin/pip" install --quiet --no-compile --constraint constraints.txt '.$(if $(EXTRAS),[$(EXTRAS)])') \
	  && env -u PYTHONPATH "$$work/tool/bin/cyclonedx-py" environment --output-reproducible --pyproject pyproject.toml --output-file $(SBOM) "$(or $(OF),$$work/site)"

compose-test:  ## build the images and run a federation of containers (needs Docker)
	tests/compose/run.sh

clean:  ## remove .venv, .venv-rivals, caches and what runs left behind
	rm -rf $(VENV) .venv-rivals .venv-deepspeed .venv-cpu-torch .venv-oldest .venv-newest .venv-old-gpu .proto-tools .tools .pytest_cache .mypy_cache .ruff_cache .hypothesis build dist runs site
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
