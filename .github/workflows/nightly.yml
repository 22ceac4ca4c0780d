name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full-tier:
    uses: ./.github/workflows/ci.yml
    with:
      full: true

  check:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        include:
          # Each run has its own seeds, and a repeated run has the same ones.
          - name: simulation
            command: cargo xtask sim --seeds 20000 --from ${{ github.run_id }}00000
          - name: simulated snapshot groups
            command: cargo xtask sim --profile groups --seeds 1000 --from ${{ github.run_id }}00000
          - name: simulated services
            command: cargo xtask sim --services --seeds 1000 --from ${{ github.run_id }}00000
          - name: chaos
            command: cargo xtask chaos --minutes 20 --balancers 2
          - name: containers
            setup: rustup component add llvm-tools
            command: cargo xtask compose-test
          - name: packages
            setup: rustup component add llvm-tools && sudo apt-get install --yes debian-archive-keyring
            command: cargo xtask install-test
          - name: coverage
            setup: rustup component add llvm-tools
            command: cargo xtask coverage
          - name: dependencies
            setup: cargo install --locked cargo-deny
            command: cargo deny check
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install
      - run: sudo apt-get update && sudo apt-get install --yes fio libnbd-bin nbdkit qemu-utils time
      - if: matrix.setup
        run: ${{ matrix.setup }}
      # Without root, the commands skip disk faults and the installation in Debian.
      - run: sudo env "PATH=$PATH" "HOME=$HOME" ${{ matrix.command }}
