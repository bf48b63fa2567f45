name: CI

on:
  push:
    branches: [main]
  pull_request:
  # The nightly run has every test. It also finds new advisories, which appear without a commit.
  schedule:
    - cron: "17 5 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    # The nightly run has one job for each third of the suite.
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(github.event_name == 'schedule' && '[1, 2, 3]' || '[1]') }}
    # The tests install Debian packages and start containers of their own, which need a /tmp that is not an overlay.
    container:
      image: node:20-bookworm
      options: --init --privileged --volume /tmp --shm-size 1g
    steps:
      # Ubuntu restricts the user namespaces that the sandbox needs. The privileged container changes the setting of the runner.
      - run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
        with: { init-shell: none }
      - run: git config --global --add safe.directory "$PWD"
      - if: github.event_name != 'schedule'
        run: .ci/run
      - if: github.event_name == 'schedule'
        run: npm run test:all -- --shard ${{ matrix.shard }}/3

  # The long scenarios. See docs/testing.md.
  scenarios:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        script: [applications, mischief, disasters, matrix]
    container:
      image: node:20-bookworm
      options: --init --privileged --volume /tmp --shm-size 1g
    steps:
      # Ubuntu restricts the user namespaces that the sandbox needs.
      - run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
        with: { init-shell: none }
      - run: git config --global --add safe.directory "$PWD"
      - run: npm run ${{ matrix.script }}

  # The other suites test the Qdrant driver against a stand-in.
  qdrant:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    container:
      image: node:20-bookworm
      options: --init
    services:
      qdrant:
        image: qdrant/qdrant:v1.19.0
        env:
          QDRANT__SERVICE__API_KEY: only-for-tests
    env:
      QDRANT_URL: http://qdrant:6333
      QDRANT_API_KEY: only-for-tests
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - run: curl --fail --silent --retry 30 --retry-delay 1 --retry-all-errors "$QDRANT_URL/readyz"
      - run: npm run test:slow -- qdrant

  # The slow suite builds the image on stand-ins for its base images, and with one version of PostgreSQL.
  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - run: docker compose up --build --wait
      - run: docker compose exec backup holdfast doctor --only tools
      - run: docker compose exec backup holdfast backup shop --verify full
      - run: for version in 14 15 16 17 18; do docker compose exec backup "/usr/lib/postgresql/$version/bin/postgres" --version; done
      - if: failure()
        run: docker compose logs

  # The runner has Docker and kind.
  kubernetes:
    if: github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - run: sudo apt-get install --yes age
      - run: docker build --build-arg POSTGRES_VERSIONS=17 --tag localhost/holdfast:test .
      - run: docker build --file scripts/kubernetes/servers.Dockerfile --tag localhost/holdfast-servers:test scripts/kubernetes
      - run: kind create cluster --kubeconfig "$RUNNER_TEMP/kubeconfig"
      - run: kind load docker-image localhost/holdfast:test localhost/holdfast-servers:test
      - run: npm run kubernetes -- --kubeconfig "$RUNNER_TEMP/kubeconfig" --context kind-kind

  # Scans the SBOM, which lists exactly the libraries that a release contains.
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - run: node scripts/bootstrap.mjs scripts/package/build.ts
      - uses: google/osv-scanner-action/osv-scanner-action@9a498708959aeaef5ef730655706c5a1df1edbc2 # v2.3.8
        with: { scan-args: --lockfile=dist/sbom.cdx.json --config=.github/osv-scanner.toml }
