# For clusters of NVIDIA's GPUs, whose hosts bring the driver:
#   docker build --file docs/cuda.Dockerfile --tag ours/monarch-titan:1 .
# PyPI's torch uses CUDA 13, which needs driver 580 or newer. For an older driver, add:
#   --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu126
FROM python:3.12
ARG TORCH=torch==2.16.0
ARG TORCH_INDEX=https://pypi.org/simple
# Without libibverbs, NCCL falls back to TCP between hosts.
RUN apt-get update && apt-get install --yes --no-install-recommends libibverbs1 ibverbs-providers librdmacm1 \
    && rm -rf /var/lib/apt/lists/* && python -c "import ctypes; ctypes.CDLL('libibverbs.so.1')"
# What SkyPilot would otherwise download in each new pod. Name the controller's version, or "" to leave this out.
ARG SKYPILOT=0.14.3
COPY docs/skypilot_runtime.sh /tmp/
RUN [ -z "$SKYPILOT" ] || { apt-get update \
    && apt-get install --yes --no-install-recommends rsync curl wget netcat-openbsd gcc patch pciutils openssh-server procps \
    && rm -rf /var/lib/apt/lists/* && sh /tmp/skypilot_runtime.sh "$SKYPILOT"; }
WORKDIR /src
COPY pyproject.toml setup.py MANIFEST.in LICENSE README.md ./
COPY configs configs
COPY recipes recipes
COPY kernels kernels
COPY monarch_titan monarch_titan
RUN pip install --no-cache-dir --index-url "$TORCH_INDEX" "$TORCH" \
    && pip install --no-cache-dir -C gpus=all '.[float8,gs,kubernetes,prometheus,s3]'
WORKDIR /
