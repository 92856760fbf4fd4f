# All checks are in .ci/full, so that they also run on any other machine. They run on request, and for a release.
name: Full run

on:
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        part: [models, contract, processes, faults, clients, packaging]
    steps:
      - uses: actions/checkout@v7
        with:
          # The compatibility checks build the commit of the last release, and fail without it.
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
      # As root, the script can install the programs that tests need, partition networks, and mount disks.
      - run: sudo env "PATH=$PATH" bash .ci/full ${{ matrix.part }}
