name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  stage:
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, types, test, test-slow, test-histories, test-kernels, test-runs, test-others, test-nccl, test-recipes, test-installed]
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: python:3.11-bookworm
      options: --privileged --init --shm-size=4g # the tests make namespaces and mounts
    env:
      # GitHub's hosts have cgroup v2, so Kubernetes does not run there. Their containers have no IPv6.
      MONARCH_TITAN_EXPECTED_SKIPS: needs a GPU|cgroup v1|v1 device cgroups|has no IPv6
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run ${{ matrix.stage }}
