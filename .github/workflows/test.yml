# Runs the whole test suite for each pull request, and for each commit on main.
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
    timeout-minutes: 60
    # The tests install Debian's packages, and create network namespaces.
    container: {image: "python:3.11-bookworm", options: --privileged --init}
    steps:
      - uses: actions/checkout@v6
      - run: bash .ci/run
