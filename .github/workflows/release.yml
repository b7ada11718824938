name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    uses: ./.github/workflows/debian.yml
    with:
      # The first two commands fail unless every file already has the tag's version.
      command: |
        deploy/set-version "$GITHUB_REF_NAME"
        git diff --exit-code
        .ci/setup-release
        PYTHON_MUSL=python-musl deploy/release
      artifacts: |
        target/packages/*.*
        target/packages/SHA256SUMS

  attach:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "$GITHUB_REF_NAME" --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
