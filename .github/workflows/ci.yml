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
    name: ${{ matrix.set }}
    strategy:
      fail-fast: false
      matrix:
        # The weekly run repeats everything, because a new release of a library can break an unchanged project.
        set: ${{ fromJSON(github.event_name == 'pull_request' && '["plain"]' || github.event_name == 'push' && '["all"]' || '["all", "coverage", "long"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.set == 'long' && 360 || 120 }}
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The compatibility tests run earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version-file: tools/javascript/package.json
      - uses: mamba-org/setup-micromamba@v3
      - name: Prepare the runner
        # Ubuntu has Chromium only as a snap. The tests run as root, which does not own the checkout.
        run: |
          sudo ln -s "$(command -v google-chrome)" /usr/local/bin/chromium-headless-shell
          sudo git config --system --add safe.directory '*'
      - name: Run the plain groups
        if: matrix.set == 'plain'
        run: sudo env CI=true "PATH=$PATH" .ci/run
      - name: Run all groups
        if: matrix.set == 'all'
        run: sudo env CI=true "PATH=$PATH" .ci/run --all
      - name: Check the coverage of the main tier
        if: matrix.set == 'coverage'
        run: make coverage
      - name: Run the long tests
        if: matrix.set == 'long'
        run: |
          sudo env "PATH=$PATH" tools/ci/install
          sudo apt-get install --yes clang haproxy nodejs php-cli podman puma python3-waitress ruby-railties
          sudo env "PATH=$PATH" tools/ci/with-services make long
