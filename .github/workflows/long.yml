name: Long checks

on:
  schedule:
    - cron: "17 2 * * 1,4"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # The checks of a release. The part `pods` needs cgroup v1, which the hosted runners do not have.
  long:
    runs-on: ubuntu-latest
    timeout-minutes: 350
    container:
      # The counts are comparable only with the compiler that their file names.
      image: rust:1.100.1-bookworm
      # The soak test reads the memory of its nodes.
      options: --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          # Two parts need the commit of the previous release.
          fetch-depth: 0
      # The checkout belongs to a user outside of the container, which git refuses otherwise.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      - run: >-
          apt-get update && apt-get install -y --no-install-recommends
          default-jre-headless etcd-client iproute2 python3-pip valgrind
      - run: cargo install --locked cargo-deny@0.19.0 cargo-semver-checks@0.51.0
      - run: cargo xtask long --skip pods
      - name: Show the table in the summary
        if: ${{ always() }}
        run: (echo '```'; cargo xtask long --status --skip pods; echo '```') >>"$GITHUB_STEP_SUMMARY"

  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 240
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v6
      - run: cargo xtask fuzz --seconds 600

  portability:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v6
      - run: >-
          apt-get update && apt-get install -y --no-install-recommends
          wine wine64 gcc-mingw-w64-x86-64-win32 qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross
      - run: rustup component add clippy
      - run: >-
          rustup target add aarch64-apple-darwin aarch64-unknown-linux-gnu thumbv7em-none-eabihf
          wasm32-unknown-unknown x86_64-pc-windows-gnu x86_64-pc-windows-msvc
      - run: cargo xtask portability

  # The README's first two commands, as on other people's machines.
  environments:
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        name: [unfriendly, one-core, workstation, container, beside-demo, archive]
    container:
      image: rust:1-bookworm
      # Some environments create namespaces.
      options: --privileged
    steps:
      - uses: actions/checkout@v6
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y --no-install-recommends iproute2
      # Some environments have no network.
      - run: cargo fetch --locked
      # One environment has a running demo on the usual ports.
      - run: >-
          .ci/in-environment ${{ matrix.name }}
          cargo xtask cluster --fresh --data-dir target/demo --base-port 7301 --script .ci/demo.txt
      - run: .ci/in-environment ${{ matrix.name }} cargo test --no-fail-fast --config=.ci/timeout.toml

  # Unlike CI's part `install`, cargo leaves out the development dependencies here.
  install:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v6
      - run: cargo install --locked --debug --path raft-kv && raft-kv --version
      - run: cargo install --locked --debug --path raft-cli && raft-cli --version
