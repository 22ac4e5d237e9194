name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 5 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  subjects:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: |
          python3 -c 'import json, launch.subjects as s; print("names=" + json.dumps(list(s.SUBJECTS)))' >> "$GITHUB_OUTPUT"

  default:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
      - run: .ci/run default
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: tests-default
          path: build/tests/

  extended:
    if: github.event_name != 'schedule'
    needs: subjects
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        subject: ${{ fromJSON(needs.subjects.outputs.names) }}
    steps:
      - uses: actions/checkout@v7
      - uses: ./.github/actions/set-up
      - run: .ci/run extended ${{ matrix.subject }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: tests-extended-${{ matrix.subject }}
          path: build/tests/

  nightly:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    needs: subjects
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        subject: ${{ fromJSON(needs.subjects.outputs.names) }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The upgrade test runs the last release, which it takes from the history.
      - uses: ./.github/actions/set-up
      - run: .ci/run nightly ${{ matrix.subject }}
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: tests-nightly-${{ matrix.subject }}
          path: build/tests/

  client:
    if: github.event_name != 'schedule'
    runs-on: ${{ matrix.system }}
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        system: [windows-2025, macos-15]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15" # The client needs none of the packages that hold the server back.
      - name: Install the client as a user would, and the pinned version of pytest
        run: python -m pip install ".[django,schemas]" $(grep -oE '^pytest(-asyncio|-django|-timeout)?==[0-9.]+' locks/dev.in)
      - run: scalable-topics --help
      # The server does not run here, and tests/conftest.py needs it.
      - run: >-
          python -m pytest --noconftest tests/unit/cli
          tests/unit/client/test_{connection,gateways,malformed_responses,opening,pickling,unreachable_server,watch}.py

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - run: docker build -f deploy/container/Containerfile -t scalable-topics .
      - run: docker run --rm --read-only --tmpfs /tmp scalable-topics scalable-topics-server report_load --help
      - run: docker run --rm scalable-topics python -c "import pulsar"

  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version-file: .python-version
      - run: pipx install pip-audit==2.10.1
      - name: Look for known vulnerabilities in the locked packages
        run: |
          status=0
          for lock in locks/*.txt; do
            echo "$lock"
            pip-audit --strict --require-hashes --disable-pip --requirement "$lock" || status=1
          done
          exit $status
