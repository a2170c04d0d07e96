# This file builds two images:
#   docker build --target coordinator -t raflora-coordinator .     the coordinator and the CLI, without torch
#   docker build --target worker      -t raflora-worker .          the same plus torch, transformers and PEFT
#
# To get a torch build that matches your driver, or one without CUDA, set TORCH (the pip requirement) and TORCH_INDEX
# (its package index; default: pip's). MORE lists additional packages for the worker, such as bitsandbytes for QLoRA,
# pydicom for DICOM, or "jiwer soundfile soxr" for speech to text.
# docs/how-to/devices.md lists the builds. PYTHON_IMAGE needs Python 3.14.
ARG PYTHON_IMAGE=python:3.14-slim-bookworm

# --- shared by both images: a virtual environment with the coordinator's dependencies
FROM ${PYTHON_IMAGE} AS dependencies
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1 PATH=/opt/raflora/bin:$PATH
WORKDIR /source
COPY pyproject.toml constraints.txt ./
RUN python3 -m venv /opt/raflora \
    && pip install --quiet --upgrade --constraint constraints.txt pip \
    && python -c "import tomllib; print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['dependencies'], sep='\n')" > /tmp/requirements.txt \
    && pip install --quiet --constraint constraints.txt --requirement /tmp/requirements.txt

# --- the project itself, in a separate stage so that a code change does not invalidate the layers above
FROM dependencies AS coordinator-build
COPY README.md LICENSE ./
COPY proto proto
COPY common common
COPY coordinator coordinator
COPY worker worker
COPY simulation simulation
COPY cli cli
COPY docs docs
COPY examples examples
COPY raflora raflora
RUN pip install --quiet --no-deps . && pip uninstall --quiet --yes pip setuptools

FROM ${PYTHON_IMAGE} AS base
ENV PATH=/opt/raflora/bin:$PATH PYTHONUNBUFFERED=1
RUN groupadd --gid 10001 raflora \
    && useradd --uid 10001 --gid raflora --create-home --shell /usr/sbin/nologin raflora \
    && install --directory --owner raflora --group raflora /state /adapter /join /look
USER raflora
WORKDIR /state
VOLUME ["/state"]
ENTRYPOINT ["raflora"]

FROM base AS coordinator
COPY --from=coordinator-build /opt/raflora /opt/raflora
EXPOSE 7070
HEALTHCHECK --interval=10s --timeout=30s --start-period=30s --retries=3 CMD ["raflora", "health"]
CMD ["coordinator", "--config", "/etc/raflora/federation.toml"]

# --- the worker: torch is installed first, so that pip does not select a different build for the other packages
FROM dependencies AS worker-dependencies
ARG TORCH=torch==2.16.0
ARG TORCH_INDEX=
RUN pip install --quiet ${TORCH_INDEX:+--index-url "$TORCH_INDEX"} "$TORCH"
RUN grep -v '^torch==' constraints.txt > /tmp/constraints.txt \
    && python -c "import tomllib; print(*tomllib.load(open('pyproject.toml', 'rb'))['project']['optional-dependencies']['worker'], sep='\n')" > /tmp/requirements.txt \
    && pip install --quiet --constraint /tmp/constraints.txt --requirement /tmp/requirements.txt
ARG MORE=
RUN test -z "$MORE" || pip install --quiet --constraint /tmp/constraints.txt $MORE

FROM worker-dependencies AS worker-build
COPY --from=coordinator-build /source /source
RUN pip install --quiet --no-deps . && pip uninstall --quiet --yes pip

FROM base AS worker
COPY --from=worker-build /opt/raflora /opt/raflora
ENV HF_HOME=/state/huggingface
HEALTHCHECK --interval=30s --timeout=30s --start-period=120s --retries=3 CMD ["raflora", "health", "--worker", "/state/worker-state"]
CMD ["worker", "--config", "/etc/raflora/worker.toml"]
