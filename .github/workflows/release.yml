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

  image:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7.0.1
        with: { persist-credentials: false }
      - run: docker build --tag holdfast .
      - run: test "v$(docker run --rm holdfast --version)" = "$GITHUB_REF_NAME"

  # Only this job can write to the repository, and it runs no code from npm.
  draft:
    needs: [package, audit, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8.0.1
        with: { name: release }
      - run: sha256sum -c SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." holdfast-* SHA256SUMS
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
