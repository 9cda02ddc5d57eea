# Theseus and PyTorch, which brings CUDA's libraries and NCCL. From the root of the repository:
#   docker build --file examples/deploy/Dockerfile --tag theseus:0.2.0 .
# The base image has the C++ compiler that the build and the torch adapter need.
FROM python:3.15-bookworm

# Debian replaces the versions of its packages, so pins would break the build.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ibverbs-providers libibverbs-dev \
    && rm -rf /var/lib/apt/lists/*

# With torch installed first, the build includes the adapter for it.
RUN --mount=type=bind,target=/src,rw \
    pip install --no-cache-dir --constraint /src/constraints.txt torch setuptools pybind11 cmake ninja \
    && pip install --no-cache-dir --constraint /src/constraints.txt --no-build-isolation /src

RUN useradd --create-home --uid 1000 trainer
USER 1000
WORKDIR /home/trainer
COPY examples/deploy/train.py .
CMD ["theseus", "run", "--replace-gloo", "--", "torchrun", "--standalone", "--nproc-per-node", "auto", "train.py"]
