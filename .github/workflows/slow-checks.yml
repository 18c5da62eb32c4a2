name: Slow checks

on:
  schedule:
    - cron: "17 2 * * *"  # Daily, so that a failure has few suspects.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  slow:
    strategy:
      fail-fast: false
      matrix:
        command:
          - .ci/release slow
          - .ci/release spark previous
          - .ci/release seeds machines starts releases python deployment
          - .ci/soak 60
    uses: ./.github/workflows/checks.yml
    with:
      command: ${{ matrix.command }}
