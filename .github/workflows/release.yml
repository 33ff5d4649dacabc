# Publishes a release when a tag such as v1.2.3 is pushed: what deploy/release builds, the web app, the image and the Helm chart.
#
# Each architecture is built on its own, and what was built is published even if another has failed. "Re-run failed jobs"
# then adds the rest.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
defaults:
  run:
    shell: bash
jobs:
  version:
    runs-on: ubuntu-24.04
    outputs:
      version: ${{ steps.names.outputs.version }}
      image: ${{ steps.names.outputs.image }}
      charts: ${{ steps.names.outputs.charts }}
    steps:
      - uses: actions/checkout@v4
      - name: Check that the tag is the version of the program and the chart
        run: |
          grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
          grep -Fx "version: ${GITHUB_REF_NAME#v}" deploy/helm/drover/Chart.yaml
          grep -Fx "appVersion: ${GITHUB_REF_NAME#v}" deploy/helm/drover/Chart.yaml
      - id: names
        name: Name the image and the chart, in lower case as registries require
        run: |
          {
            echo "version=${GITHUB_REF_NAME#v}"
            echo "image=ghcr.io/${GITHUB_REPOSITORY,,}"
            echo "charts=oci://ghcr.io/${GITHUB_REPOSITORY_OWNER,,}/charts"
          } >>"$GITHUB_OUTPUT"

  app:
    needs: version
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Build the web app, which is the same for all architectures
        run: |
          deploy/build-app "$NAME"
          mkdir dist
          tar -cz --sort=name --owner=0 --group=0 --numeric-owner -f "dist/$NAME.tar.gz" "$NAME"
          cd dist
          sha256sum "$NAME.tar.gz" >"$NAME.sha256"
        env:
          NAME: drover-app-${{ needs.version.outputs.version }}
      - uses: actions/upload-artifact@v4
        with:
          name: app
          path: dist

  packages:
    needs: [version, app]
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The program needs at least the C library that it is built with, and the runner's is newer than that of Debian 12.
    container: docker.io/library/rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
      - name: Install the toolchain
        run: |
          apt-get update
          apt-get install -y --no-install-recommends cmake
          rustup default "$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)"
      - uses: actions/download-artifact@v4
        with:
          name: app
          path: app
      - name: Build
        run: |
          mkdir app/files
          tar -xzf app/*.tar.gz -C app/files --strip-components=1
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          SOURCE_DATE_EPOCH=$(git log -1 --format=%ct) deploy/release --app app/files --out dist
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: dist

  images:
    needs: version
    strategy:
      fail-fast: false
      matrix:
        include:
          - {architecture: amd64, runner: ubuntu-24.04}
          - {architecture: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    permissions:
      contents: read
      packages: write
    env:
      IMAGE: ${{ needs.version.outputs.image }}:${{ needs.version.outputs.version }}-${{ matrix.architecture }}
    steps:
      - uses: actions/checkout@v4
      - name: Build the image, and check that its program runs
        run: |
          docker build --file deploy/Containerfile --tag "$IMAGE" \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" .
          docker run --rm "$IMAGE" --version
      - name: Push it
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          docker push "$IMAGE"
        env:
          TOKEN: ${{ github.token }}

  publish-image-and-chart:
    needs: [version, images]
    if: ${{ !cancelled() && needs.version.result == 'success' }}
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
    env:
      VERSION: ${{ needs.version.outputs.version }}
      IMAGE: ${{ needs.version.outputs.image }}
      CHARTS: ${{ needs.version.outputs.charts }}
    steps:
      - uses: actions/checkout@v4
      - name: Log in
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - name: Give the images of all architectures one tag
        run: |
          built=()
          for image in "$IMAGE:$VERSION"-{amd64,arm64}; do
            if docker buildx imagetools inspect "$image"; then
              built+=("$image")
            else
              echo "::warning::$image is missing"
            fi
          done
          docker buildx imagetools create --tag "$IMAGE:$VERSION" "${built[@]}"
      - name: Publish the chart, with that image as its default
        run: |
          sed -i "s|^  repository: \"\"|  repository: $IMAGE|" deploy/helm/drover/values.yaml
          helm package deploy/helm/drover
          helm push "drover-$VERSION.tgz" "$CHARTS"

  publish-packages:
    needs: [version, packages]
    if: ${{ !cancelled() && needs.version.result == 'success' }}
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: dist
          merge-multiple: true
      - name: Create the release, or add to the one of an earlier run
        run: |
          if gh release view "$GITHUB_REF_NAME" >/dev/null; then
            gh release upload "$GITHUB_REF_NAME" --clobber dist/*
          else
            gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes dist/*
          fi
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
