# Publishes the manual, the rustdoc and the web app on GitHub Pages, when somebody starts it. In the repository's settings, the source of Pages must be "GitHub Actions".
name: manual
on:
  workflow_dispatch:
permissions:
  contents: read
concurrency:
  group: manual
jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - name: Install the toolchain
        run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      - name: Install mdBook
        run: cargo install --locked mdbook --version 0.5.2
      - name: Build the site
        run: docs/build-site --source-url "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_SHA"
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Put the web app beside it
        run: deploy/build-app target/site/app
      - uses: actions/upload-pages-artifact@v3
        with:
          path: target/site
  publish:
    needs: build
    runs-on: ubuntu-latest
    timeout-minutes: 15
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.pages.outputs.page_url }}
    steps:
      - id: pages
        uses: actions/deploy-pages@v4
