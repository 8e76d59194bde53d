# Runs all tests and each end-to-end suite once a week. They are too slow for every commit, and many use programs that
# change on their own schedule.
name: e2e
on:
  schedule: [{cron: "17 3 * * 0"}]
  workflow_dispatch:
permissions: {contents: read}
jobs:
  all-tests:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container: {image: "python:3.11-bookworm", options: --privileged --init}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-node@v6
        with: {node-version: lts/*}
      - run: scripts/test --all
        env: {RAFTQ_TEST_SEED: "${{ github.run_id }}"}
  shards:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container: {image: "python:3.11-bookworm", options: --privileged --init}
    strategy:
      fail-fast: false
      matrix: {option: [shards, shard-moves]}
    steps:
      - uses: actions/checkout@v6
      - run: scripts/chaos --${{ matrix.option }}
  # On the runner's host, which has a container engine. The suite fails without one.
  compose:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: scripts/e2e compose
  list:
    runs-on: ubuntu-latest
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@v6
      - id: list
        working-directory: scripts/e2e.d
        run: echo "suites=$(jq --null-input --compact-output '$ARGS.positional - ["compose"]' --args -- *)" >>"$GITHUB_OUTPUT"
  suite:
    needs: list
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # The suites install Debian's packages, and create network namespaces.
    container: {image: "python:3.11-bookworm", options: --privileged --init}
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
        include:  # at full size, these need more disk space or time than a runner has
          - {suite: backlog, arguments: --scale 0.1}
          - {suite: powercuts, arguments: --every 10 --one-variant --jobs 4}
          # A release differs on purpose, so check only that the comparison works and is repeatable.
          - {suite: differences, arguments: HEAD}
    env: {CI: "true", RAFTQ_TEST_SCALE: "0.1"}
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0}  # the suite "upgrades" needs the latest release
      - uses: actions/setup-node@v6
        with: {node-version: lts/*}
      - uses: astral-sh/setup-uv@v7
      - uses: mamba-org/setup-micromamba@v2
        with: {init-shell: none}
      - if: matrix.suite == 'entroq'
        uses: actions/setup-go@v6
        with: {go-version: stable, cache: false}
      - if: matrix.suite == 'entroq'
        # A commit just after 1.1.0. Versions after 1.11 require protocol 2 over gRPC, which raftq does not support.
        run: go install github.com/shiblon/entroq/cmd/eqc@a7fbfaada10d941e18a247febb2ba3e996926765
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/e2e ${{ matrix.suite }} ${{ matrix.arguments }}
      - if: ${{ !cancelled() && matrix.suite == 'entroq' }}
        run: scripts/e2e entroq eqc
