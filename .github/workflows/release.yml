name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  CARGO_TERM_COLOR: always

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - name: Check that the tag names the version
        run: test "v$(cargo pkgid -p quipu | sed 's/.*@//')" = "$GITHUB_REF_NAME"
      # The licence of glibc requires its source beside the static programs. Installing both
      # packages gives them the same version.
      - name: Install glibc and its source
        run: sudo apt-get update && sudo apt-get install -y libc6-dev glibc-source
      - name: Build the archive and the Debian package, and test the archive
        run: QUIPU_PROFILE=dist tests/install/run archive
      - name: Add the source of glibc
        run: tar -cf "target/release-files/glibc-source-$(uname -m).tar" -C /usr/src glibc
      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: |
            target/release-files/*
            !target/release-files/SHA256SUMS
          if-no-files-found: error

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v7
        with:
          merge-multiple: true
      - run: sha256sum quipu* glibc* >SHA256SUMS
      - name: Attach the files to the release of the tag
        run: |
          gh release view "$GITHUB_REF_NAME" >/dev/null ||
            gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md."
          gh release upload "$GITHUB_REF_NAME" --clobber ./*
