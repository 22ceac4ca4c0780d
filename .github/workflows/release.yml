name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  full-tier:
    uses: ./.github/workflows/ci.yml
    with:
      full: true

  packages:
    needs: full-tier
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - name: Install the cross compiler for aarch64
        run: |
          rustup target add aarch64-unknown-linux-gnu
          sudo apt-get update
          sudo apt-get install --yes gcc-aarch64-linux-gnu libc6-dev-arm64-cross
      - name: Install the tools for profile-guided optimization
        run: |
          rustup component add llvm-tools
          sudo apt-get install --yes fio nbdkit time
      - run: docker pull debian:bookworm-slim
      - run: cargo xtask dist
      - uses: actions/upload-artifact@v4
        with:
          name: cinderblock-${{ github.ref_name }}
          path: |
            target/dist/cinderblock*
            target/dist/SHA256SUMS
          if-no-files-found: error
