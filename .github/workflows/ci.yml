name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: 17 2 * * *
  workflow_dispatch:

permissions:
  contents: read

env:
  # GitHub's hosts have cgroup v2, so Kubernetes does not run there. Their containers have no IPv6.
  MONARCH_TITAN_EXPECTED_SKIPS: needs a GPU|cgroup v1|v1 device cgroups|needs IPv6

jobs:
  gate:
    if: github.event_name == 'push' || github.event_name == 'pull_request'
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, types, test, test-slow, test-histories, test-kernels, test-runs, test-others, test-nccl]
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: python:3.11-bookworm
      options: --privileged --init --shm-size=4g # the tests make namespaces and mounts
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run ${{ matrix.stage }}

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    strategy:
      fail-fast: false
      matrix:
        titan: ["0.3", "0.4", "0.5"]
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: python:3.11-bookworm
      options: --privileged --init --shm-size=4g
    steps:
      - uses: actions/checkout@v5
      - uses: mamba-org/setup-micromamba@v2
      - run: make test-all TITAN=${{ matrix.titan }}

  gpu:
    # The repository's variable GPU_RUNNER is the label of a runner with a GPU. No pull request runs there.
    if: vars.GPU_RUNNER && (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch')
    runs-on: ${{ vars.GPU_RUNNER }}
    timeout-minutes: 60
    env:
      MONARCH_TITAN_EXPECTED_SKIPS: needs a GPU with CUDA graphs # as on AMD
    steps:
      - uses: actions/checkout@v5
      - run: make test-gpu
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: test-gpu
          path: |
            build/test-gpu/**/*.log
            build/test-gpu/**/events.jsonl
            build/test-gpu/**/terminal.txt
