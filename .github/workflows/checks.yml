name: Checks

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      command:
        description: The script to run instead of .ci/run, with its arguments.
        type: string
        required: true

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ inputs.command }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.command && 360 || 90 }}
    container:
      # `.ci/setup` installs Debian's packages as root. Ubuntu has Chromium only as a snap.
      # `.ci/toolchain` adds GCC, Node.js and Java from conda-forge, because Debian's are too old.
      image: python:3.14-bookworm
      # The tests create network namespaces and wait for orphaned processes to be reaped. Ray needs shared memory.
      options: --privileged --init --shm-size 2g
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0  # Some tests run the code of earlier releases.
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Let git read the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory '*'
      # The runner's own HOME does not belong to root either.
      - run: HOME=/root ${{ inputs.command || '.ci/run' }}
      - name: Keep the output of the slow checks
        if: failure() && inputs.command
        uses: actions/upload-artifact@v6
        with:
          name: logs-${{ job.container.id }}
          path: /root/.local/state/kittiwake-checks/*.log
          include-hidden-files: true
