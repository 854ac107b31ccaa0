name: Long checks

on:
  schedule:
    - cron: "17 2 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    # Fuzzing takes two hours, so it has a job of its own. The part `pods` needs cgroup v1, which
    # the hosted runners do not have.
    strategy:
      fail-fast: false
      matrix:
        parts: ["--skip fuzz,pods", "--only fuzz"]
    # The counts are comparable only with the compiler that their file names.
    container:
      image: rust:1.95.0-bookworm
      # The part `environments` creates namespaces.
      options: --privileged
    env:
      CARGO_INCREMENTAL: 0
    steps:
      - uses: actions/checkout@v4
        with:
          # Two parts need the commit of the previous release.
          fetch-depth: 0
      # The checkout belongs to a user outside of the container, which git refuses otherwise.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - run: >-
          apt-get update && apt-get install -y --no-install-recommends
          default-jre-headless etcd-client iproute2 python3-pip valgrind
          wine wine64 gcc-mingw-w64-x86-64-win32 qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross
      - run: rustup component add clippy
      - run: >-
          rustup target add aarch64-apple-darwin aarch64-unknown-linux-gnu thumbv7em-none-eabihf
          wasm32-unknown-unknown x86_64-pc-windows-gnu x86_64-pc-windows-msvc
      - run: cargo install --locked cargo-deny@0.19.0 cargo-semver-checks@0.51.0
      - run: cargo xtask long ${{ matrix.parts }}
      - name: Show the table in the summary
        if: ${{ always() }}
        run: (echo '```'; cargo xtask long --status ${{ matrix.parts }}; echo '```') >>"$GITHUB_STEP_SUMMARY"
