name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-latest
    # .ci/install uses the packages of Debian. Chromium needs more shared memory than a container has by default.
    container:
      image: rust:1.100-bookworm
      options: --shm-size 1g
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # .ci/run fetches the commit into its own work tree.
          fetch-depth: 0
      # .ci/install gets SeaweedFS from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/cache@v4
        with:
          path: ~/.cache/quorate
          key: ${{ hashFiles('.ci/install', 'Cargo.lock') }}
      - run: rustup component add clippy rustfmt
      - run: git config --global --add safe.directory '*'
      - run: .ci/run
      - if: ${{ !cancelled() }}
        run: cargo xtask advisories

  macos:
    runs-on: macos-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - run: cargo xtask test
      - run: cargo xtask readme --quick
