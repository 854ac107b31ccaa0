name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

# A new push replaces the run of the one before.
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    container:
      image: rust:1-bookworm
      # The tests create network namespaces, and install packages on a copy of the system.
      options: --privileged
    steps:
      - uses: actions/checkout@v6
      # The checkout belongs to a user outside of the container, which git refuses otherwise.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # Installs the tools that the tests need, and runs `cargo test` and `cargo xtask ci`.
      - run: .ci/run

  other-systems:
    strategy:
      fail-fast: false
      matrix:
        system: [macos-latest, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup update stable --no-self-update
      - name: Break a cluster of three
        run: cargo xtask cluster --script xtask/src/portability/faults.txt
      - name: Compile all crates with all features
        if: ${{ !cancelled() }}
        run: cargo build --locked --workspace --all-features
      - name: Test raft-core, raft-log and raft-net-tcp
        if: ${{ !cancelled() }}
        # The slow tests too. Those that need other programs exist only on Linux.
        run: >-
          cargo test --locked --no-fail-fast -p raft-core -p raft-log -p raft-net-tcp --tests
          -- --include-ignored --test-threads=1
      - name: Test their documentation
        if: ${{ !cancelled() }}
        run: cargo test --locked --no-fail-fast -p raft-core -p raft-log -p raft-net-tcp --doc
