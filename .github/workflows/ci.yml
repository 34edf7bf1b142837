name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  linux:
    strategy:
      fail-fast: false
      matrix:
        # The nightly and manual runs test everything. Other runs have a job for each stage.
        stage: >-
          ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch')
          && '["full"]'
          || '["default", "static", "macos", "slow"]') }}
    runs-on: ubuntu-latest
    timeout-minutes: ${{ matrix.stage == 'full' && 240 || 75 }}
    # The stages install Debian packages, and some tests need root, mounts and namespaces.
    container:
      image: python:3.11-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The compatibility tests run earlier releases from the history.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - if: matrix.stage != 'default' && matrix.stage != 'static'
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: .ci/run ${{ matrix.stage }}

  macos:
    runs-on: macos-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - run: .ci/run default

  windows:
    runs-on: windows-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: "3.12"
      - name: Run the demo until it kills itself, with exit code 9
        run: python tools/dev.py demo --crash; exit [int]($LASTEXITCODE -ne 9)
      - run: python tools/dev.py demo
      - run: python tools/dev.py test
