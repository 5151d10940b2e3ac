name: Night

on:
  schedule:
    - cron: '17 1 * * *'
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: night

jobs:
  night:
    runs-on: ubuntu-latest
    # The tests create namespaces, mount file systems and boot containers, so they need all privileges.
    container:
      image: rust:1.100-bookworm
      options: --privileged --shm-size 1g
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      # .ci/install gets kube-apiserver from conda-forge.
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
          key: night-${{ hashFiles('.ci/install', 'testing/e2e/clients/*') }}
      - run: git config --global --add safe.directory '*'
      - run: .ci/install night
      - run: cargo xtask night
      # The files have the new results, and can be committed as they are.
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: night
          path: |
            xtask/results
            target/tests
