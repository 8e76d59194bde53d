# Runs the steps of .ci/run for each pull request, and for each commit on main.
name: test
on:
  pull_request:
  push:
    branches: [main]
permissions: {contents: read}
concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true
jobs:
  linux:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    # The tests install Debian's packages, and create network namespaces.
    container: {image: "python:3.11-bookworm", options: --privileged --init}
    strategy:
      fail-fast: false
      matrix:
        step: [quick, coverage, demo, unit, conformance, integration, typescript, lint, generated]
    steps:
      - uses: actions/checkout@v6
      - if: matrix.step == 'typescript'
        uses: actions/setup-node@v6
        with: {node-version: 22}
      - run: bash .ci/run ${{ matrix.step }}
  macos:
    runs-on: macos-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: scripts/test --all
  windows:
    runs-on: windows-latest
    timeout-minutes: 30
    env: {RAFTQ_URL: "raftq://127.0.0.1:7979", RAFTQ_TEST_HTTP_URL: "http://127.0.0.1:7677"}
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11"}
      - run: python -m pip install --upgrade pip
      - run: python -m pip install --constraint scripts/constraints.txt --group check ".[server,postgres,celery]"
      - name: Install a node in WSL
        run: |
          wsl --install Ubuntu-24.04 --no-launch --web-download
          wsl --user root sh -ec "apt-get update; apt-get install -y python3-venv; python3 -m venv /opt/raftq"
          wsl --user root --exec /opt/raftq/bin/pip install --constraint scripts/constraints.txt ".[server]"
      - name: Run producers
        run: |
          Start-Process wsl -ArgumentList "--user root --cd /tmp --exec /opt/raftq/bin/raftqd"
          curl.exe --fail --retry 60 --retry-delay 1 --retry-all-errors "$env:RAFTQ_TEST_HTTP_URL/v1/cluster"
          python -m pytest tests/e2e/platforms/e2e_windows.py
