name: CI
on:
  push:
  pull_request:
  schedule:
    - cron: "17 2 * * 0"
permissions:
  contents: read
jobs:
  ci:
    strategy:
      fail-fast: false
      matrix:  # each week also the other parts of make test-all, each as a job of its own
        part: ${{ fromJSON(github.event_name == 'schedule' && '["ci", "newcomer", "ranks", "races", "launchers", "openmpi", "slurm", "gpus", "versions", "guests"]' || '["ci"]') }}
    runs-on: ubuntu-latest
    timeout-minutes: ${{ matrix.part == 'ci' && 90 || 360 }}
    container:
      image: python:3.14-bookworm
      # The tests make hosts in network namespaces, and ranks share memory in /dev/shm.
      options: --privileged --init --shm-size=4g
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0  # tests/releases exports the earlier releases
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'  # for Arm's Python, AMD's compiler and conda-forge's newest Python
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba  # the newcomer, who is not root, needs it too
          init-shell: none
      - if: github.event_name == 'schedule'
        run: . tests/tools/ci/debian.sh && make test-all PARTS=${{ matrix.part }}
        shell: bash
