name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * 0"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # The compatibility tests run earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - uses: mamba-org/setup-micromamba@v2
      - name: Prepare the runner
        # Ubuntu has Chromium only as a snap. The tests run as root, which does not own the checkout.
        run: |
          sudo ln -s "$(command -v google-chrome)" /usr/local/bin/chromium-headless-shell
          sudo git config --system --add safe.directory '*'
      - name: Run the checks and both test tiers
        if: github.event_name != 'schedule'
        run: sudo env CI=true "PATH=$PATH" .ci/run
      - name: Run the long tests
        if: github.event_name == 'schedule'
        run: |
          sudo env "PATH=$PATH" tools/ci/install
          sudo apt-get install --yes clang haproxy podman
          sudo env "PATH=$PATH" tools/ci/with-services make long
