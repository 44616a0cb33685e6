name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        script:
          - run
          - full simulation
          - full python-path
          - full damage
          - full chaos
          - full processes
          - full clients
          - full grpc
          - full servers
          - full drills
          - full decisions
          - full year
          - full release
          - full versions
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # earlier releases come from the history
      - uses: ./.github/actions/tools
      - run: .ci/${{ matrix.script }} --fresh-seeds
