# The checks that every change must pass. docs/contributing.md describes them.
name: Pull request

on:
  pull_request:
  push:
    branches: [main]

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.head_ref || github.sha }}
  cancel-in-progress: true

jobs:
  ubuntu:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # the checks of compatibility need the commits of earlier releases
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run
