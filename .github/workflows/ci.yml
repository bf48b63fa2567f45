name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests install Debian packages and start containers of their own, which need a /tmp that is not an overlay.
    container:
      image: node:20-bookworm
      options: --init --privileged --volume /tmp --shm-size 1g
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@v3
        with: { init-shell: none }
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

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
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: curl --fail --silent --retry 30 --retry-delay 1 --retry-all-errors "$QDRANT_URL/readyz"
      - run: npm run test:slow -- qdrant

  # The slow suite builds the image on stand-ins for its base images, and with one version of PostgreSQL.
  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with: { persist-credentials: false }
      - run: docker compose up --build --wait
      - run: docker compose exec server holdfast backup shop --verify full
      - run: for version in 14 15 16 17 18; do docker compose exec server "/usr/lib/postgresql/$version/bin/postgres" --version; done
      - if: failure()
        run: docker compose logs
