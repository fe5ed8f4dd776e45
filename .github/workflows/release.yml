# A tag such as v1.2.3 runs `make test-all`, builds every file with `make release` and drafts a GitHub release, which a maintainer publishes.
name: release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml
    with:
      goals: up test-all

  build:
    needs: test
    runs-on: ubuntu-24.04
    # Debian 12, whose C libraries are linked in. rustup takes the compiler's version from rust-toolchain.toml.
    container: rust:1-bookworm
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the toolchain
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          rustup toolchain install
      - name: Check that the tag names the program's version
        run: |
          version=$(cargo pkgid --locked --package caravel | sed 's/.*[#@]//')
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "::error::the tag is $GITHUB_REF_NAME, but Cargo.toml has version $version"
            exit 1
          fi
      - run: make release
      - name: Check that install.sh accepts the files
        run: |
          for format in deb rpm program; do
            sh target/release-files/install.sh --format "$format" --dry-run up
          done
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/release-files/
          if-no-files-found: error
          compression-level: 0

  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - name: Draft the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          sha256sum --check --quiet SHA256SUMS
          digest=$(sha256sum < SHA256SUMS | cut -d' ' -f1)
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Caravel $GITHUB_REF_NAME" \
            --notes "CHANGELOG.md lists the changes. For install.sh: --sha256 $digest" ./*
