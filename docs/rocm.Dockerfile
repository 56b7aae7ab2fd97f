# For clusters of AMD's GPUs:
#   docker build --file docs/rocm.Dockerfile --tag ours/monarch-titan:1 .
ARG BASE=rocm/pytorch:rocm10.2.0_ubuntu24.04_py3.12_pytorch_release_2.15.0
FROM $BASE
# Without libibverbs, RCCL falls back to TCP between hosts.
RUN apt-get update && apt-get install --yes --no-install-recommends libibverbs1 ibverbs-providers librdmacm1 \
    && rm -rf /var/lib/apt/lists/* && python -c "import ctypes; ctypes.CDLL('libibverbs.so.1')"
# Ubuntu's providers do not fit two kinds of cards. Install theirs here, in the release of the hosts' kernel driver:
#   Broadcom: libbnxt_re from Broadcom's driver package, in place of Ubuntu's libbnxt_re-rdmav34.so
#   Pollara: libionic1 from AMD's packages for the card
# On a host, `monarch-titan check` names the cards that this image cannot open.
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
# The image's own build of torch stays, or pip says why it cannot.
RUN python -c "import importlib.metadata as found; print('torch==' + found.version('torch'))" > /constraints.txt \
    && pip install --no-cache-dir --constraint /constraints.txt -C gpus=all '.[float8,gs,kubernetes,prometheus,s3]'
WORKDIR /
