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
    name: ${{ matrix.tier }}
    strategy:
      fail-fast: false
      matrix:
        tier: ${{ fromJSON(github.event_name == 'schedule' && '["long", "oldest", "unlocked"]' || '["main", "checks", "extended", "oldest", "unlocked"]') }}
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ matrix.tier == 'long' && 360 || 60 }}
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
      - name: Run the tier
        if: matrix.tier != 'long'
        env:
          TIER: ${{ matrix.tier }}
        # The weekly run leaves nothing out, because a new release of a library can break an unchanged project.
        run: |
          if [[ $TIER =~ oldest|unlocked && $GITHUB_EVENT_NAME != schedule ]] && tools/ci/is-ordinary-change; then
            echo "::notice::Left out the tier $TIER, whose inputs are as in the last release."
          else
            sudo env CI=true "PATH=$PATH" .ci/run "$TIER"
          fi
      - name: Run the long tests
        if: matrix.tier == 'long'
        run: |
          sudo env "PATH=$PATH" tools/ci/install
          sudo apt-get install --yes clang haproxy nodejs php-cli podman puma python3-waitress
          sudo env "PATH=$PATH" tools/ci/with-services make long
