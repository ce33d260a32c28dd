# All that the gate leaves out: each shard of the release check and each nightly one, on a host of its own.
name: Nightly run

on:
  schedule:
    - cron: "17 2 * * *" # 02:17 UTC
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      shards: ${{ steps.list.outputs.shards }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: make shards | grep -v '^==' | jq -Rnr '"shards=\([inputs | split(" ")[0]])"' >> "$GITHUB_OUTPUT"

  shard:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.list.outputs.shards) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The integration tests install Debian's packages, mount volumes and create network namespaces. They would be
    # skipped without root and these privileges. Loop devices appear in the host's /dev, and the init process reaps
    # the orphans of processes that tests kill.
    container:
      image: debian:12
      options: --privileged --init
      volumes:
        - /dev:/dev
    env:
      LANG: C.UTF-8
    steps:
      # Before the checkout, which makes no clone if git is missing.
      - name: Install Python 3.11, make and git
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          apt-get update -qq
          apt-get install -qq --yes --no-install-recommends \
            ca-certificates git make netbase procps python3 python3-venv sqlite3 systemd tzdata
          git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests take earlier releases from the history
          persist-credentials: false
      # For the other Pythons, and for the programs that Debian lacks.
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: make release-check SHARDS=${{ matrix.shard }}
