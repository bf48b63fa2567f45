name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - name: Check that the tag matches the version
        run: |
          version=$(jq --raw-output .version package.json)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::The tag is $GITHUB_REF_NAME, but package.json has version $version. Delete the tag, correct one of them, and tag again."
            exit 1
          fi
      - run: npm run release
      - uses: actions/upload-artifact@v7.0.2
        with: { name: release, path: release/, if-no-files-found: error }

  # A job of its own, so that the scanner cannot change the files that are published.
  audit:
    needs: package
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false, sparse-checkout: .github }
      - uses: actions/download-artifact@v8.0.1
        with: { name: release }
      - run: mv holdfast-*.cdx.json sbom.cdx.json
      - uses: google/osv-scanner-action/osv-scanner-action@v2.3.8
        with: { scan-args: --lockfile=sbom.cdx.json --config=.github/osv-scanner.toml }

  # Installs each Debian package on its own processor. Only this job runs the build for arm64.
  install:
    needs: package
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/download-artifact@v8.0.1
        with: { name: release }
      - run: sudo apt-get update && sudo apt-get install --yes ./holdfast_*_"$(dpkg --print-architecture)".deb postgresql
      # Ubuntu restricts the user namespaces that the sandbox needs.
      - run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Take a verified backup
        run: |
          sudo pg_ctlcluster 16 main restart
          sudo -u postgres psql -c "create role backup login superuser password 'secret'" -c 'create database shop'
          sudo -u postgres psql shop -c 'create table orders as select generate_series(1, 1000) as id'
          mkdir backups && cd backups
          holdfast init --connection 'postgres://backup:secret@127.0.0.1:5432/'
          holdfast up > up.log 2>&1 &
          timeout 300 sh -c 'until grep "shop: the first backup is verified" up.log; do sleep 2; done' || { cat up.log; exit 1; }

  image:
    needs: [audit, install]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - run: docker build --tag holdfast .
      - run: test "v$(docker run --rm holdfast --version)" = "$GITHUB_REF_NAME"
      - name: Push the image of this processor
        run: |
          image="ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}-$(dpkg --print-architecture)"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker tag holdfast "$image"
          docker push "$image"
        env:
          GH_TOKEN: ${{ github.token }}

  # Only this job can write to the repository, and it runs no code from npm.
  publish:
    needs: image
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v8.0.1
        with: { name: release }
      - run: sha256sum -c SHA256SUMS
      - uses: actions/attest-build-provenance@v3.0.0
        with: { subject-checksums: SHA256SUMS }
      - name: Join the images of both processors
        id: image
        run: |
          name="ghcr.io/${GITHUB_REPOSITORY,,}"
          image="$name:${GITHUB_REF_NAME#v}"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<< "$GH_TOKEN"
          docker buildx imagetools create --tag "$image" "$image-amd64" "$image-arm64"
          digest=$(docker buildx imagetools inspect "$image" --format '{{json .Manifest}}' | jq --raw-output .digest)
          printf 'name=%s\ndigest=%s\n' "$name" "$digest" >> "$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v3.0.0
        with:
          subject-name: ${{ steps.image.outputs.name }}
          subject-digest: ${{ steps.image.outputs.digest }}
          push-to-registry: true
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "See CHANGELOG.md." holdfast* SHA256SUMS
