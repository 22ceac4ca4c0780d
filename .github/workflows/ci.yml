name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
    inputs:
      full:
        description: Run every check and test, instead of the gate.
        type: boolean
        default: false

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ inputs.full && 180 || 90 }}
    # The test tools and the kernel guest are Debian packages. This container has no Docker, so
    # nightly.yml tests compose.yaml.
    container:
      image: rust:1.95-bookworm
      # Tests mount file systems and create namespaces. Guests keep their memory in /dev/shm.
      options: --init --privileged --tmpfs /dev/shm:rw,exec,size=8g
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Let root use the runner's checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ inputs.full && '--full' || '' }}
