name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions:
  contents: read

jobs:
  packages:
    strategy:
      matrix:
        include:
          - runner: ubuntu-24.04
            # The chart is the same for both architectures.
            chart: target/package/*.tgz
          - runner: ubuntu-24.04-arm
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    # The binaries need the glibc of this system, or a newer one.
    container: rust:1.100.1-bookworm
    steps:
      - uses: actions/checkout@v6
      # The checkout belongs to a user outside of the container, which git refuses otherwise.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag names the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          test "$GITHUB_REF_NAME" = "v$version" || { echo "Cargo.toml has version $version"; exit 1; }
          grep -q "^## $version " CHANGELOG.md || { echo "CHANGELOG.md lacks $version"; exit 1; }
      - run: cargo xtask package all
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          if-no-files-found: error
          path: |
            target/package/*.deb
            target/package/*.tar
            target/package/*.tar.gz
            ${{ matrix.chart }}

  release:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      attestations: write
      contents: write
      id-token: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      - run: sha256sum raft-kv* >SHA256SUMS
      - uses: actions/attest-build-provenance@v3
        with:
          subject-checksums: SHA256SUMS
      - name: Create the release
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: |
          notes="Read the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md) before you upgrade.
          The binaries need the glibc of Debian 12, or a newer one.
          For the Helm chart, push the image to your own registry, and set \`image.repository\`.
          To verify a file, run \`gh attestation verify FILE --repo $GH_REPO\`."
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes "$notes" raft-kv* SHA256SUMS
