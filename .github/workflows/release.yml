# Builds a release when its tag is pushed. What it does is in scripts/release, which you can run yourself.
name: release
on:
  push:
    tags: ["v*"]
permissions: {contents: read}
jobs:
  test:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11\n3.12\n3.14\n3.15\n3.13"}  # python3 is the last one
      - uses: actions/setup-node@v6
        with: {node-version: 22}
      # As root, because the tests install system packages, and create network namespaces.
      - run: sudo --preserve-env env "PATH=$PATH" scripts/test --all
  # On another machine, so that no dependency of the test suite can alter the artifacts.
  build:
    needs: test
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v6
      - uses: actions/setup-python@v6
        with: {python-version: "3.11\n3.12\n3.14\n3.15\n3.13"}
      - uses: actions/setup-node@v6
        with: {node-version: 22}
      - run: scripts/release --skip-test-suite
      - uses: actions/upload-artifact@v6
        with: {name: release, path: dist}
