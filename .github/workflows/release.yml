# Builds and publishes a release for a tag such as v0.1.0. A manual run only builds it. CONTRIBUTING.md has the steps before the tag.
name: Release

on:
  push:
    tags: ['v*']
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-latest
    # buildah and the tests of the packages need all privileges. The image has the compiler and the C library that were qualified.
    container:
      image: rust:1.100-bookworm
      options: --privileged
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory '*'
      - run: rustup component add clippy
      - run: .ci/install release
      - if: github.ref_type == 'tag'
        run: cargo xtask release --tag "$GITHUB_REF_NAME"
      - if: github.ref_type != 'tag'
        run: cargo xtask release
      - run: packaging/test deb guide image
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: |
            target/dist
            target/release-notes.md
          if-no-files-found: error
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/site

  files:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: cd dist && sha256sum --check SHA256SUMS
      # The notes are not in a directory of the repository, so their links must be absolute.
      - run: sed -i "s,](docs/,]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/docs/,g" release-notes.md
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --title "Quorate ${GITHUB_REF_NAME#v}" --notes-file release-notes.md dist/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}

  # The repository's settings must let GitHub Actions deploy its pages from tags.
  site:
    needs: files
    runs-on: ubuntu-latest
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deployment.outputs.page_url }}
    steps:
      - id: deployment
        uses: actions/deploy-pages@v4

  # This runs if the variable IMAGE names a repository of images, such as registry.example/team/quorate.
  image:
    if: vars.IMAGE != ''
    needs: files
    runs-on: ubuntu-latest
    env:
      IMAGE: ${{ vars.IMAGE }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: release
      - run: printenv PASSWORD | buildah login --username "$ACCOUNT" --password-stdin "${IMAGE%%/*}"
        env:
          ACCOUNT: ${{ vars.IMAGE_USER }}
          PASSWORD: ${{ secrets.IMAGE_PASSWORD }}
      - run: |
          buildah manifest create both
          for file in dist/quorate-*-image-*.tar; do buildah manifest add both "docker-archive:$file"; done
          buildah manifest push --all both "docker://$IMAGE:${GITHUB_REF_NAME#v}"

  # This runs if the variable PUBLISH_LIBRARIES is true.
  libraries:
    if: vars.PUBLISH_LIBRARIES == 'true'
    needs: files
    runs-on: ubuntu-latest
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: cargo publish --workspace --locked
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
